# A 32-bit guest whose saved state takes a few kilobytes. It prints B when it boots, and then dots for as long as a
# counter in its memory equals one in a register.
        .set XEN_ELFNOTE_PHYS32_ENTRY, 18
        .set SERIAL_PORT, 0x3f8
        .set DELAY, 10000000

        .code32
        .text
        .globl _start
_start: mov $SERIAL_PORT, %dx
        mov $'B', %al
        xor %ebx, %ebx
print:  out %al, %dx
        mov $'.', %al
        mov $DELAY, %ecx
delay:  loop delay
        inc %ebx
        incl counter
        cmp counter, %ebx
        je print
        ud2

        .data
counter:
        .long 0

        .section .note.pvh, "a", @note
        .balign 4
        .long 4, 4, XEN_ELFNOTE_PHYS32_ENTRY
        .asciz "Xen"
        .long _start
