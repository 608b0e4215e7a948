//! Tests of hypercalls on plain, identity-mapped memory.

use proptest::prelude::*;

use super::*;
use crate::memory;
use crate::test_fuzz::{self, MEMORY};

const MEMORY_BYTES: u64 = 1 << 20;
const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";
/// Guest address of the hypercall argument structure.
const ARGUMENT: u64 = 0x5000;

struct Guest {
    xen: Xen,
    memory: GuestMemory,
}

impl Guest {
    fn new(vcpus: u32) -> Self {
        Self {
            xen: Xen::new(vcpus, "web", UID),
            memory: memory::Layout::new(MEMORY_BYTES)
                .with_xen_pages(SHARED_PAGES)
                .create()
                .unwrap(),
        }
    }

    fn make(&mut self, call: &Call) -> Outcome {
        let translate = |address| Some(GuestAddress(address)).filter(|at| at.0 < MEMORY_BYTES);
        let memory = CallerMemory { memory: &self.memory, translate: &translate };
        self.xen.call(0, call, &memory)
    }

    /// Makes a kernel-mode hypercall with the arguments `commands`, followed by a pointer to
    /// `structure`.
    fn call(&mut self, number: u64, commands: &[u64], structure: &[u32]) -> Outcome {
        let bytes: Vec<u8> = structure.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.memory.write_slice(&bytes, GuestAddress(ARGUMENT)).unwrap();
        let mut arguments = [0; 6];
        arguments[..commands.len()].copy_from_slice(commands);
        arguments[commands.len()] = ARGUMENT;
        self.make(&Call { number, arguments, privilege: 0, is_64_bit: true })
    }

    /// Reads the argument structure's field at offset `at`.
    fn answer(&self, at: u64) -> u32 {
        self.memory.read_obj(GuestAddress(ARGUMENT + at)).unwrap()
    }

    fn map_shared_info(&mut self, page: u32) -> Outcome {
        self.call(12, &[7], &[SELF.into(), 0, 0, 0, page, 0])
    }

    fn bit(&self, field: u64, port: u32) -> bool {
        let word: u64 =
            self.memory.read_obj(GuestAddress(0x1000 + field + u64::from(port / 64) * 8)).unwrap();
        word >> (port % 64) & 1 == 1
    }
}

pub(super) fn restored(xen: &Xen) -> Xen {
    let mut out = Encoder::new();
    xen.save(&mut out);
    let bytes = out.into_bytes();
    let mut fields = Decoder::new(&bytes);
    let restored = Xen::restore(xen.vcpus.len() as u32, &mut fields).unwrap();
    fields.finish("xen").unwrap();
    restored
}

/// Replays Linux's boot hypercalls on two vCPUs, then checks the actions that configure the
/// destination of a migration.
#[test]
fn linux_boot_state_survives_migration() {
    let mut guest = Guest::new(2);
    assert_eq!(guest.call(17, &[6], &[0, 0]).result, 0);
    assert_eq!(guest.answer(4), 0x304);
    let mapped = guest.map_shared_info(1);
    assert_eq!((mapped.result, mapped.orders.len()), (0, 3));
    let info = |address, before| VcpuAction::Info { address: GuestAddress(address), before };
    assert_eq!(mapped.orders[2], MachineAction::Vcpu(1, info(0x1040, None)));

    let mut told = Vec::new();
    for vcpu in 0..2 {
        // Each vCPU registers its `vcpu_info`, vector, timer, runstate area and IPI port.
        let placed = guest.call(24, &[10, vcpu.into()], &[2 + vcpu, 0, 0x80, 0]);
        let before = Some(GuestAddress(0x1000 + u64::from(vcpu) * 64));
        let order = info(0x2080 + u64::from(vcpu) * 0x1000, before);
        assert_eq!((placed.result, placed.orders), (0, vec![MachineAction::Vcpu(vcpu, order)]));
        told.extend(guest.call(34, &[23], &[vcpu, 0xf3]).orders);
        told.extend(guest.call(32, &[1], &[0, vcpu, 0]).orders);
        assert_eq!(guest.answer(8), 3 + vcpu * 2);
        told.extend(guest.call(24, &[5, vcpu.into()], &[0x6000 + vcpu * 64, 0]).orders);
        told.extend(guest.call(32, &[7], &[vcpu, 0]).orders);
        assert_eq!(guest.answer(4), 4 + vcpu * 2);
    }
    // Binding the timer again fails, after which Linux searches for the existing port.
    assert_eq!(guest.call(32, &[1], &[0, 1, 0]).result, -i64::from(libc::EEXIST));
    assert_eq!(guest.call(32, &[5], &[SELF.into(), 5, 0, 0, 0, 0]).result, 0);
    assert_eq!([8, 12, 16].map(|at| guest.answer(at)), [4, 1, 0]);

    let mut out = Encoder::new();
    guest.xen.save(&mut out);
    let bytes = out.into_bytes();
    for end in 0..bytes.len() {
        assert!(
            Xen::restore(2, &mut Decoder::new(&bytes[..end])).is_err(),
            "a state cut at byte {end}"
        );
    }
    let moved = restored(&guest.xen);
    assert_eq!(moved, guest.xen);
    assert!(moved.fits(&guest.memory));
    let orders = moved.orders(&guest.memory);
    assert!(told.iter().all(|order| orders.contains(order)), "{told:?} {orders:?}");
    let place = orders.iter().position(|order| matches!(order, MachineAction::SharedInfo(_)));
    assert!(place < orders.iter().position(|order| matches!(order, MachineAction::Vcpu(..))));
}

/// An event that came while its port was masked is sent again, once.
#[test]
fn unmasking_sends_what_is_pending() {
    let mut guest = Guest::new(1);
    guest.map_shared_info(1);
    guest.call(32, &[7], &[0, 0]);
    let port = guest.answer(4);
    let (pending, masked) = (2048, 2560);
    for field in [pending, masked] {
        guest.memory.write_obj(1u64 << port, GuestAddress(0x1000 + field)).unwrap();
        assert!(guest.bit(field, port));
    }
    assert_eq!(guest.xen.pending(&guest.memory), 0);
    let send = MachineAction::Send { port, vcpu: 0 };
    assert_eq!(guest.call(32, &[9], &[port]).orders, [send]);
    assert_eq!([pending, masked].map(|field| guest.bit(field, port)), [false, false]);
    guest.memory.write_obj(1u64 << port, GuestAddress(0x1000 + pending + 8)).unwrap();
    assert_eq!(guest.xen.pending(&guest.memory), 2);
    assert_eq!(guest.call(32, &[9], &[port]).orders, []);
    assert_eq!(guest.call(32, &[3], &[port]).orders, [MachineAction::Disconnect(port)]);
    assert_eq!(guest.call(32, &[9], &[port]).result, -i64::from(libc::EINVAL));
}

#[test]
fn shutdown_reason_determines_the_exit() {
    let mut guest = Guest::new(1);
    let mut end = |reason| guest.call(29, &[2], &[reason]).end;
    assert_eq!([0, 1].map(&mut end), [Some(GuestExit::Shutdown), Some(GuestExit::Reboot)]);
    std::assert_matches!(end(3), Some(GuestExit::Crash(_)));
    assert_eq!(end(5), Some(GuestExit::SoftReset));
}

#[test]
fn the_balloon_releases_pages_and_gets_only_ram_back() {
    let mut guest = Guest::new(1);
    let beyond_ram = MEMORY_BYTES / PAGE_BYTES;
    guest.memory.write_obj([16, 17, beyond_ram, 18], GuestAddress(0x6000)).unwrap();
    let mut call = |command, extents, order, domain: u16| {
        guest.call(12, &[command], &[0x6000, 0, extents, 0, order, 0, domain.into(), 0]).result
    };
    assert_eq!(call(1, 2, 0, SELF), 2);
    assert_eq!(call(6, 2, 0, SELF), 2);
    assert_eq!(call(6, u32::MAX, 0, SELF), 2, "the third page does not exist");
    assert_eq!(call(6, 1, 9, SELF), 0, "the extent ends beyond RAM");
    assert_eq!(call(6, 1, 64, SELF), -i64::from(libc::EINVAL));
    assert_eq!(call(1, 2, 0, 0), -i64::from(libc::ESRCH));
}

#[test]
fn a_clock_that_spans_two_pages_is_not_recorded() {
    let mut guest = Guest::new(1);
    assert_eq!(guest.call(24, &[13, 0], &[0x6ff0, 0]).result, -i64::from(libc::EINVAL));
    assert_eq!(guest.xen.vcpus[0].time, None);
    assert_eq!(guest.call(24, &[13, 0], &[0x6fe0, 0]).result, 0);
}

/// I6: the tree and eight transactions of 256 KiB each fit in a section of the machine's state,
/// which has 4 MiB.
#[test]
fn a_transaction_adds_no_more_than_its_quota_to_the_state() {
    let begin = || Messages(Vec::new()).add(6, 0, b"\0");
    let removed_paths =
        (0..300).fold(begin(), |all, n| all.add(13, 1, format!("device/{n:0990}\0").as_bytes()));
    let implicit_parents = (0..30)
        .fold(begin(), |all, n| all.add(11, 1, format!("data/{n}\0{n:04000}").as_bytes()))
        .add(12, 1, format!("data{}\0", "/a".repeat(500)).as_bytes());
    for messages in [removed_paths, implicit_parents] {
        let mut guest = Guest::new(1);
        let answers = guest.ask(&messages.0, 1024);
        let mut out = Encoder::new();
        guest.xen.save(&mut out);
        assert!(out.into_bytes().len() <= 256 << 10);
        assert_eq!(answers.last(), Some(&answer(16, "ENOSPC\0")));
    }
}

/// Older VMMs cannot restore such a watch.
#[test]
fn a_watch_whose_path_is_padded_beyond_the_limit_is_refused() {
    let watch = format!("data{}\0token\0", "/".repeat(2000));
    let messages = Messages(Vec::new()).add(4, 0, watch.as_bytes());
    assert_eq!(Guest::new(1).ask(&messages.0, 1024), [answer(16, "EINVAL\0")]);
}

#[test]
fn only_a_kernel_may_call() {
    let mut guest = Guest::new(1);
    let call = Call { number: 17, arguments: [0; 6], privilege: 3, is_64_bit: true };
    assert_eq!(guest.make(&call).result, -i64::from(libc::EPERM));
    assert_eq!(guest.make(&Call { privilege: 0, ..call }).result, i64::from(VERSION));
    assert_eq!(guest.make(&Call { privilege: 0, is_64_bit: false, ..call }).result, -38);
}

/// Messages to the store, as a kernel writes them into its ring.
struct Messages(Vec<u8>);

impl Messages {
    fn add(mut self, kind: u32, transaction: u32, payload: &[u8]) -> Self {
        let request = 7;
        for word in [kind, request, transaction, payload.len() as u32] {
            self.0.extend(word.to_le_bytes());
        }
        self.0.extend(payload);
        self
    }
}

impl Guest {
    /// Writes `messages` to the XenStore ring in chunks. Returns the type and payload of each
    /// response.
    fn ask(&mut self, messages: &[u8], piece: usize) -> Vec<(u32, Vec<u8>)> {
        let (mut said, mut sent) = (Vec::new(), 0);
        loop {
            let end = messages.len().min(sent + piece);
            let now = STORE_REQUESTS.put(&self.memory, STORE_PAGE, &messages[sent..end]).unwrap();
            sent += now;
            self.xen.serve(&self.memory);
            let read =
                STORE_RESPONSES.take(&self.memory, STORE_PAGE, usize::MAX, &mut said).unwrap();
            if now + read == 0 {
                break;
            }
        }
        let mut answers = Vec::new();
        let mut rest = &said[..];
        while !rest.is_empty() {
            let length = u32_at(rest, 12) as usize;
            answers.push((u32_at(rest, 0), rest[16..16 + length].to_vec()));
            rest = &rest[16 + length..];
        }
        answers
    }
}

fn answer(kind: u32, payload: &str) -> (u32, Vec<u8>) {
    (kind, payload.into())
}

/// Linux's boot-time requests get the same responses and events however they are fragmented.
#[test]
fn store_handles_fragmented_messages() {
    let messages = Messages(Vec::new())
        .add(4, 0, b"control/shutdown\0ffff8\0")
        .add(1, 0, b"\0")
        .add(2, 0, b"vm\0")
        .add(2, 0, b"/local/domain/0/backend/vbd\0")
        .add(6, 0, b"\0")
        .add(11, 1, b"control/feature-poweroff\x001")
        .add(2, 0, b"control/feature-poweroff\0")
        .add(7, 1, b"T\0")
        .add(11, 0, b"control/shutdown\0")
        .add(2, 0, b"control/feature-poweroff\0")
        .add(11, 0, b"/local/domain/0/backend/x\x001")
        .add(13, 0, b"control\0")
        .add(99, 0, b"");
    let expected = [
        answer(15, "control/shutdown\0ffff8\0"),
        answer(4, "OK\0"),
        answer(1, "control\0cpu\0device\0domid\0name\0vm\0"),
        answer(2, &format!("/vm/{UID}")),
        answer(16, "ENOENT\0"),
        answer(6, "1\0"),
        answer(11, "OK\0"),
        answer(16, "ENOENT\0"),
        answer(7, "OK\0"),
        answer(11, "OK\0"),
        answer(15, "control/shutdown\0ffff8\0"),
        answer(2, "1"),
        answer(16, "EACCES\0"),
        answer(13, "OK\0"),
        answer(15, "control/shutdown\0ffff8\0"),
        answer(16, "ENOSYS\0"),
    ];
    for piece in [1, 7, 16, 17, 1024] {
        let mut guest = Guest::new(1);
        assert_eq!(guest.ask(&messages.0, piece), expected, "pieces of {piece}");
        assert_eq!(restored(&guest.xen), guest.xen);
    }
}

#[test]
fn a_request_to_power_off_fires_the_guests_watch() {
    let mut guest = Guest::new(1);
    guest.ask(&Messages(Vec::new()).add(4, 0, b"control/shutdown\0ffff8\0").0, 1024);
    guest.xen.request_power_off();
    guest.xen = restored(&guest.xen);
    let answers = guest.ask(&Messages(Vec::new()).add(2, 0, b"control/shutdown\0").0, 1024);
    assert_eq!(answers, [answer(15, "control/shutdown\0ffff8\0"), answer(2, "poweroff")]);
}

/// Linux 3.10 to 4.18 make these calls, and would use an unsupported interface if one succeeded.
#[test]
fn old_kernels_fall_back_to_supported_interfaces() {
    let calls: [(&str, u64, &[u64], &[u32]); 4] = [
        ("HVMOP_pagetable_dying", 34, &[9], &[SELF.into(), 0, 0, 0]),
        ("EVTCHNOP_init_control", 32, &[11], &[1, 0, 0, 0, 0, 0]),
        ("VCPUOP_stop_periodic_timer", 24, &[7, 0], &[]),
        ("GNTTABOP_set_version", 20, &[8], &[2]),
    ];
    for (name, number, commands, structure) in calls {
        let result = Guest::new(1).call(number, commands, structure).result;
        assert_eq!(result, -i64::from(libc::ENOSYS), "{name}");
    }
}

/// A transaction fails when something else has changed meanwhile, and is tried again.
#[test]
fn conflicting_transactions_are_detected() {
    let messages = Messages(Vec::new())
        .add(6, 0, b"\0")
        .add(11, 1, b"data/a\x001")
        .add(11, 0, b"data/b\x002")
        .add(7, 1, b"T\0")
        .add(2, 0, b"data/a\0");
    let answers = Guest::new(1).ask(&messages.0, 1024);
    assert_eq!(answers[3..], [answer(16, "EAGAIN\0"), answer(16, "ENOENT\0")]);
}

/// Console output is printed, and input is delivered only once the guest uses this console.
#[test]
fn console_passes_input_and_output() {
    let mut guest = Guest::new(1);
    assert_eq!(guest.xen.type_in(b"x"), None);
    assert_eq!(WRITTEN.put(&guest.memory, CONSOLE_PAGE, b"login: "), Ok(7));
    let event = MachineAction::Send { port: CONSOLE_PORT, vcpu: 0 };
    assert_eq!(guest.xen.serve(&guest.memory), [MachineAction::Print(b"login: ".into()), event]);
    assert_eq!(guest.xen.type_in(&[b'y'; 5000]), Some(TYPED_BYTES_MAX));
    let mut read = Vec::new();
    while !guest.xen.serve(&guest.memory).is_empty() {
        TYPED.take(&guest.memory, CONSOLE_PAGE, usize::MAX, &mut read).unwrap();
    }
    assert_eq!(read, [b'y'; TYPED_BYTES_MAX]);
}

/// Linux places its grant table outside RAM, where it is backed by pages that migrate with the
/// guest.
#[test]
fn grant_frames_are_mapped_at_the_requested_address() {
    let mut guest = Guest::new(1);
    assert_eq!(guest.call(20, &[6], &[SELF.into(), 0, 0, 0]).result, 0);
    assert_eq!([4, 8].map(|at| guest.answer(at)), [0, FRAMES_MAX]);
    let mut map = |frame, page| guest.call(12, &[7], &[SELF.into(), 1, frame, 0, page, 0]).orders;
    let shown = |slot, at| {
        let page = GuestAddress(XEN_START + u64::from(slot) * PAGE_BYTES);
        vec![MachineAction::Show { slot, at, page }]
    };
    assert_eq!(map(1, 0x8_0001), shown(1, 0x8000_1000));
    assert_eq!(map(0, 0x8_0000), shown(0, 0x8000_0000));
    assert_eq!(map(2, 5), [], "a page of RAM is the frame itself");
    assert_eq!(guest.call(12, &[7], &[SELF.into(), 1, FRAMES_MAX, 0, 5, 0]).result, -22);
    let pages: Vec<_> = guest.xen.written_unseen(&guest.memory);
    assert_eq!(
        pages.iter().map(|(page, _)| page.0).collect::<Vec<_>>(),
        [XEN_START, XEN_START + 4096, 0x5000]
    );
}

proptest! {
    /// I6: after arbitrary hypercalls, all registered addresses are within guest memory and the
    /// state can be restored.
    #[test]
    fn arbitrary_hypercalls_leave_a_valid_state(
        calls in prop::collection::vec(
            (prop::sample::select(&[12u64, 17, 18, 20, 21, 24, 29, 32, 34][..]), 0u64..26, 0u64..4,
             prop_oneof![Just(ARGUMENT), Just(MEMORY_BYTES - 3), Just(u64::MAX - 1), any::<u64>()],
             prop::collection::vec(prop_oneof![0u32..8, Just(0x7ff0), Just(0xff), any::<u32>()], 8)),
            1..40,
        )
    ) {
        let mut guest = Guest::new(3);
        for (number, command, second, pointer, structure) in calls {
            let bytes: Vec<u8> = structure.iter().flat_map(|word| word.to_le_bytes()).collect();
            guest.memory.write_slice(&bytes, GuestAddress(ARGUMENT)).unwrap();
            let arguments = match number {
                18 | 24 => [command, second, pointer, 0, 0, 0],
                _ => [command, pointer, second, 0, 0, 0],
            };
            let done = guest.make(&Call { number, arguments, privilege: 0, is_64_bit: true });
            prop_assert!(done.result >= -4095);
            prop_assert!(guest.xen.fits(&guest.memory));
        }
        guest.xen.serve(&guest.memory);
        prop_assert_eq!(restored(&guest.xen), guest.xen);
    }

    /// I6: after arbitrary ring content, the store is within its limits and can be migrated.
    #[test]
    fn arbitrary_messages_leave_a_valid_store(
        messages in prop::collection::vec(
            (0u32..24, 0u32..4, "[a-d/]{0,12}", "[a-dT]{0,9}", any::<bool>()), 1..60,
        ),
        broken in prop::option::of(any::<[u8; 16]>()),
    ) {
        let mut guest = Guest::new(1);
        let mut written = Messages(Vec::new());
        for (kind, transaction, path, value, is_own) in messages {
            let payload = format!("{}{path}\0{value}", if is_own { "data/" } else { "" });
            written = written.add(kind, transaction, payload.as_bytes());
        }
        let answers = guest.ask(&written.0, 700);
        prop_assert!(answers.iter().all(|(kind, _)| *kind < 24));
        if let Some(broken) = broken {
            guest.memory.write_slice(&broken, GuestAddress(STORE_PAGE + 2048)).unwrap();
            guest.xen.serve(&guest.memory);
        }
        prop_assert_eq!(restored(&guest.xen), guest.xen);
    }
}

/// I6, as above. The store also negotiates a disk.
#[test]
fn fuzz_xen_hypercalls_and_store() {
    const CALL: u8 = 1;
    const STORE: u8 = 2;
    let disk = Device::disk(0);
    let call = |script: drover_fuzz::Script,
                (number, commands, structure): (u32, &[u64], &[u32])| {
        let structure: Vec<u8> = structure.iter().flat_map(|word| word.to_le_bytes()).collect();
        let arguments = commands.iter().chain([&ARGUMENT]).flat_map(|word| word.to_le_bytes());
        let script = script.with(MEMORY, ARGUMENT as u32, &structure);
        script.with(CALL, number, &arguments.collect::<Vec<_>>())
    };
    let boot: [(u32, &[u64], &[u32]); 9] = [
        (12, &[7], &[SELF.into(), 0, 0, 0, 1, 0]),
        (12, &[7], &[SELF.into(), 1, 0, 0, 5, 0]),
        (12, &[1], &[0x6000, 0, 2, 0, 0, 0, SELF.into(), 0]),
        (24, &[10, 1], &[2, 0, 0x80, 0]),
        (24, &[5, 0], &[0x6000, 0]),
        (34, &[23], &[0, 0xf3]),
        (32, &[1], &[0, 1, 0]),
        (32, &[6], &[SELF.into(), 0]),
        (20, &[6], &[SELF.into(), 0, 0, 0]),
    ];
    let boot = boot.into_iter().fold(drover_fuzz::Script::default(), call);
    let transaction = Messages(Vec::new()).add(4, 0, b"data\0token\0").add(6, 0, b"\0");
    let transaction = transaction.add(11, 1, b"data/a\x001").add(7, 1, b"T\0").add(1, 0, b"data\0");
    let connect = ["ring-ref\x008", "event-channel\x004", "state\x003"].into_iter();
    let connect = connect.fold(Messages(Vec::new()), |messages, value| {
        messages.add(11, 0, format!("device/vbd/{}/{value}", disk.number).as_bytes())
    });
    let seeds = [transaction, connect].map(|messages| boot.clone().with(STORE, 0, &messages.0).0);
    drover_fuzz::run("xen_hypercalls_and_store", seeds, |input| {
        let mut guest = Guest::new(2);
        let offer = DiskOffer { sectors: 8, block_bytes: 512, rings: 2, is_read_only: false };
        guest.xen.add_disk(disk, &offer);
        for action in drover_fuzz::actions(input) {
            match action.kind % 3 {
                CALL => {
                    let (words, _) = action.data.as_chunks();
                    let word = |index| words.get(index).copied().map_or(0, u64::from_le_bytes);
                    let (number, arguments) = (action.address.into(), std::array::from_fn(word));
                    let call = Call { number, arguments, privilege: 0, is_64_bit: true };
                    assert!(guest.make(&call).result >= -4095);
                }
                // The guest may have broken the rings.
                STORE => {
                    let _ = STORE_REQUESTS.put(&guest.memory, STORE_PAGE, action.data);
                    guest.xen.serve(&guest.memory);
                    guest.xen.negotiate(disk, &mut |_| true);
                    let _ = STORE_RESPONSES.take(&guest.memory, STORE_PAGE, 1024, &mut Vec::new());
                }
                _ => test_fuzz::write_memory(&guest.memory, action.address, action.data),
            }
            assert!(guest.xen.fits(&guest.memory));
        }
        guest.xen.serve(&guest.memory);
        assert_eq!(restored(&guest.xen), guest.xen);
    });
}
