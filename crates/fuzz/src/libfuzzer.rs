//! Hands a target to libFuzzer, which `scripts/fuzz` has linked into the test program.

use std::cell::Cell;
use std::ffi::{CString, c_char, c_int, c_void};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, panic, process, ptr, thread};

/// An input that takes longer counts as a hang.
const INPUT_TIME_MAX: Duration = Duration::from_secs(30);

type Target<'a> = &'a mut dyn FnMut(&[u8]);
type Callback = extern "C" fn(*const u8, usize) -> c_int;
type Driver = unsafe extern "C" fn(*mut c_int, *mut *mut *const c_char, Callback) -> c_int;

static INPUTS_DONE: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Points to a [`Target`] while the driver runs.
    static TARGET: Cell<*mut c_void> = const { Cell::new(ptr::null_mut()) };
}

/// Fuzzes for `$DROVER_FUZZ_SECONDS`, and ends the process. The corpus and a failing input are saved in
/// `directory`.
pub(crate) fn run(directory: &Path, inputs: &[(String, Vec<u8>)], mut target: Target<'_>) {
    let corpus = directory.join("corpus");
    fs::create_dir_all(&corpus).expect("a writable directory");
    for (name, input) in inputs {
        fs::write(corpus.join(name), input).expect("a writable directory");
    }
    let longest = inputs.iter().map(|(_, input)| input.len()).max().unwrap_or(0);
    let seconds = std::env::var("DROVER_FUZZ_SECONDS").expect("DROVER_FUZZ_SECONDS");
    let arguments = [
        "fuzz".to_owned(),
        format!("-max_total_time={seconds}"),
        format!("-max_len={}", longest + 4096),
        format!("-artifact_prefix={}/", directory.display()),
        // Its alarm signal would reach another thread than this one.
        "-timeout=0".to_owned(),
        "-print_funcs=0".to_owned(),
        corpus.display().to_string(),
    ];
    let arguments = arguments.map(|text| CString::new(text).expect("no NUL in a path"));
    let mut pointers: Vec<_> = arguments.iter().map(|text| text.as_ptr()).collect();
    let mut count = pointers.len() as c_int;
    pointers.push(ptr::null());

    abort_on_failure();
    // SAFETY: the name is a C string.
    let driver = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"LLVMFuzzerRunDriver".as_ptr()) };
    assert!(!driver.is_null(), "this program lacks libFuzzer: use make fuzz");
    TARGET.set((&raw mut target).cast());
    // SAFETY: this is the signature in LLVM's FuzzerInterface. The arguments and the target outlive the
    // call.
    unsafe {
        let driver = std::mem::transmute::<*mut c_void, Driver>(driver);
        driver(&raw mut count, &mut pointers.as_mut_ptr(), try_input);
    }
}

/// libFuzzer saves the current input when the process aborts. A device's worker may be the thread that
/// panics.
fn abort_on_failure() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print(info);
        process::abort();
    }));
    thread::spawn(|| {
        loop {
            let before = INPUTS_DONE.load(Ordering::Relaxed);
            thread::sleep(INPUT_TIME_MAX);
            assert_ne!(INPUTS_DONE.load(Ordering::Relaxed), before, "an input hangs");
        }
    });
}

extern "C" fn try_input(data: *const u8, length: usize) -> c_int {
    // SAFETY: libFuzzer passes a valid buffer, on the thread whose `run` has set the target.
    unsafe { (*TARGET.get().cast::<Target<'_>>())(std::slice::from_raw_parts(data, length)) };
    INPUTS_DONE.fetch_add(1, Ordering::Relaxed);
    0
}
