# A 32-bit guest that enables PAE paging, erases its page directory pointer from memory, and then prints dots for ever.
# It ends with a triple fault as soon as the CPU loads the pointer from memory again.
        .set XEN_ELFNOTE_PHYS32_ENTRY, 18
        .set PRESENT, 1
        .set WRITABLE_2_MIB, 0x82
        .set CR4_PAE, 1 << 5
        .set CR0_PAGING, 1 << 31
        .set SERIAL_PORT, 0x3f8
        .set DELAY, 10000000

        .code32
        .text
        .globl _start
_start: movl $directory + PRESENT, pointers
        mov $pointers, %eax
        mov %eax, %cr3
        mov $CR4_PAE, %eax
        mov %eax, %cr4
        mov %cr0, %eax
        or $CR0_PAGING, %eax
        mov %eax, %cr0
        movl $0, pointers

        mov $SERIAL_PORT, %dx
        mov $'.', %al
print:  out %al, %dx
        mov $DELAY, %ecx
delay:  loop delay
        jmp print

        .data
        .balign 4096
directory:
        .quad PRESENT | WRITABLE_2_MIB
        .balign 4096
pointers:
        .quad 0, 0, 0, 0

        .section .note.pvh, "a", @note
        .balign 4
        .long 4, 4, XEN_ELFNOTE_PHYS32_ENTRY
        .asciz "Xen"
        .long _start
