//! `drover-test-guest`: see the library's documentation.

use std::process::ExitCode;

use drover_test_guest::{init, initramfs};

fn main() -> ExitCode {
    if std::process::id() == 1 && std::env::args_os().next().is_some_and(|name| name == "/init") {
        init::run();
    }
    let arguments: Vec<_> = std::env::args_os().collect();
    let result = match arguments.as_slice() {
        // The checks overwrite a disk, so they run only under the name that the initramfs uses.
        [name, command] if name == "/init" && command == "serve" => init::serve(),
        [_, command, path, volume @ ..]
            if command == "pack" || command == "pack-without-drivers" =>
        {
            initramfs::write(path.as_ref(), volume.first().map(AsRef::as_ref), command == "pack")
        }
        _ => Err("this program is started by drover-agent; run vpsctl node verify NODE".into()),
    };
    result.map_or_else(
        |error| {
            eprintln!("{error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
