//! Lets this machine's browser reach the console of a lab, whose controllers are in a network namespace.

use std::io;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;

use crate::cluster::{CONTROLLERS, web_address};
use crate::secrets::Secrets;
use crate::{Error, Lab, Result};

/// Passes each connection to a port of loopback on to a controller that takes it, until the process ends.
pub fn run(lab: &Lab, port: u16) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|e| Error::other(format!("--port {port}: {e}")))?;
    let secrets = Secrets::of(lab.name());
    println!("The console is at https://localhost:{port}/ until Ctrl-C.");
    println!("The token is in {}", secrets.admin_token().display());
    println!("The certificate is signed by {}", secrets.ca().display());
    lab.netns().enter()?;
    for browser in listener.incoming().flatten() {
        if let Some(controller) =
            CONTROLLERS.iter().find_map(|id| TcpStream::connect(web_address(*id)).ok())
        {
            thread::spawn(move || {
                thread::scope(|scope| {
                    scope.spawn(|| copy(&browser, &controller));
                    copy(&controller, &browser);
                })
            });
        }
    }
    Ok(())
}

/// Whatever ends one direction ends the connection.
fn copy(mut from: &TcpStream, mut to: &TcpStream) {
    let _ = to.set_nodelay(true).and_then(|()| io::copy(&mut from, &mut to));
    let _ = to.shutdown(Shutdown::Both);
}
