//! Runs real programs in the sandbox, with each mechanism that this machine offers.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::Duration;

use super::*;
use crate::process::{Output, find};

/// Runs a program once for each mechanism. `INPUT` in an argument stands for the input file.
fn run(program: &str, arguments: &[&str], input: &File) -> Vec<Output> {
    let program = find(program).unwrap();
    // Only root can create an empty root directory.
    let mechanisms = if rustix::process::geteuid().is_root() { 2 } else { 1 };
    let once = |mechanism| {
        let mut sandbox = Sandbox::default();
        let name = sandbox.admit(input).unwrap();
        let mut command = Command::new(&program);
        command.args(arguments.iter().map(|argument| argument.replace("INPUT", &name)));
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let process = match mechanism {
            0 => sandbox.start(command, &[&program]),
            _ => sandbox.start_with(command, FileAccess::empty_root(&[&program]).unwrap()),
        };
        process.unwrap().output(Duration::from_secs(60)).unwrap().unwrap()
    };
    (0..mechanisms).map(once).collect()
}

#[test]
fn only_the_input_can_be_read_and_nothing_can_be_written() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let (input, other) = (dir.path().join("input"), dir.path().join("other"));
    fs::write(&input, "content\n").unwrap();
    fs::write(&other, "secret\n").unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o777)).unwrap();
    let file = File::options().read(true).write(true).open(&input).unwrap();
    let script = format!(
        "read a < INPUT; read b < {other}; echo x > INPUT; echo x > {other}.new; echo $a,$b; ulimit -v",
        other = other.display()
    );
    for mode in [0o600, 0o666] {
        file.set_permissions(Permissions::from_mode(mode)).unwrap();
        for output in run("sh", &["-c", &script], &file) {
            assert_eq!(output.stdout, b"content,\n1048576\n", "{output:?}");
        }
    }
    assert_eq!(fs::read(input).unwrap(), b"content\n");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}

/// The parent is this test in another process, which exits without cleaning up.
#[test]
fn a_program_ends_with_its_parent() {
    const CHILD: &str = "DROVER_TEST_SANDBOX";
    if std::env::var_os(CHILD).is_some() {
        let program = find("sleep").unwrap();
        let mut command = Command::new(&program);
        command.arg("30");
        let _running = Sandbox::default().start(command, &[&program]).unwrap();
        std::process::exit(7);
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "sandbox::tests::a_program_ends_with_its_parent"]).env(CHILD, "");
    command.stdout(Stdio::piped());
    let output = Process::start(command).unwrap().output(Duration::from_secs(60)).unwrap().unwrap();
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    // The output is returned only when `sleep` has closed the inherited pipe too.
    assert!(output.stdout.starts_with(b"\nrunning 1 test"), "{output:?}");
}

#[test]
fn qemu_reads_its_input_but_has_no_network() {
    let input = tempfile::tempfile().unwrap();
    for output in run(
        "qemu-img",
        &["info", "-U", "--image-opts", "driver=file,locking=off,filename=INPUT"],
        &input,
    ) {
        assert!(output.status.success(), "{output:?}");
    }
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let url = format!("nbd://{}", server.local_addr().unwrap());
    for output in run("qemu-img", &["info", &url], &input) {
        assert!(!output.status.success(), "{output:?}");
    }
    assert_eq!(server.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
}
