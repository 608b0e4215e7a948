//! Forwards a local port to the web UI inside the lab's network namespace.

use std::io;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;

use crate::cluster::{CONTROLLERS, web_address};
use crate::secrets::Secrets;
use crate::{Error, Lab, Result};

/// Forwards each connection on a loopback port to a reachable controller, until the process exits.
pub fn run(lab: &Lab, port: u16) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|e| Error::other(format!("--port {port}: {e}")))?;
    let secrets = Secrets::of(lab.name());
    println!("The web UI is at https://localhost:{port}/ (Ctrl-C stops forwarding).");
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

/// The connection ends when either direction does.
fn copy(mut from: &TcpStream, mut to: &TcpStream) {
    let _ = to.set_nodelay(true).and_then(|()| io::copy(&mut from, &mut to));
    let _ = to.shutdown(Shutdown::Both);
}
