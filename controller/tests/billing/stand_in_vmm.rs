//! A stand-in for `drover-vmm` under a real agent. Its guest runs until it is told to stop, and
//! accepts disks, passwords and a handoff, which is how the agent adds an interface.

use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_proto::vmm::v1::{
    AttachDiskRequest, DetachDiskRequest, DiskStatus, GuestAgentCallRequest,
    GuestAgentCallResponse, VmmState, VmmStatus,
};
use drover_vmm_api::sockets;
use prost::Message;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::{items, text};

/// The VMM's command line comes in this variable.
const VARIABLE: &str = "DROVER_TEST_STAND_IN_VMM";
/// The socket on which a new process receives the domain's lock, which is the old one's standard input.
const SUCCESSOR: &str = "successor";

/// Writes a program that runs [`vmm`], and returns its path.
pub(super) fn install(dir: &Path) -> PathBuf {
    let (path, tests) = (dir.join("vmm"), std::env::current_exe().unwrap());
    let command = format!("'{}' --exact billing::stand_in_vmm::vmm --nocapture", tests.display());
    std::fs::write(&path, format!("#!/bin/sh\n{VARIABLE}=\"$*\" exec {command}\n")).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Does nothing, unless it was started as a VMM.
#[tokio::test]
async fn vmm() {
    let Ok(arguments) = std::env::var(VARIABLE) else { return };
    let value = |flag| arguments.split(' ').skip_while(|word| *word != flag).nth(1).unwrap();
    let config: Value = serde_json::from_slice(&std::fs::read(value("--config")).unwrap()).unwrap();
    let disks = items(&config["disks"]).iter().map(|disk| DiskStatus {
        serial: text(&disk["serial"]),
        slot: disk["slot"].as_u64().unwrap_or_default().try_into().unwrap(),
        detaching: false,
    });
    let status = watch::Sender::new(VmmStatus {
        domain_uid: text(&config["uid"]),
        epoch: config["epoch"].as_u64().unwrap(),
        state: VmmState::Running.into(),
        pid: std::process::id(),
        disks: disks.collect(),
        vcpus: config["vcpus"].as_u64().unwrap().try_into().unwrap(),
        memory_bytes: config["memory_bytes"].as_u64().unwrap(),
        interface_count: items(&config["interfaces"]).len().try_into().unwrap(),
        can_hand_off: true,
        ..VmmStatus::default()
    });
    let dir = PathBuf::from(value("--state-dir"));
    let predecessor = arguments.contains("--successor").then(|| {
        let (stream, lock) = receive(&listen(&dir.join(SUCCESSOR)));
        rustix::stdio::dup2_stdin(&lock[0]).unwrap();
        stream
    });
    let [api, receiver] =
        ["--socket", "--socket-receiver"].map(|flag| listen(value(flag).as_ref()));
    predecessor.into_iter().for_each(acknowledge);
    std::thread::spawn(move || {
        loop {
            acknowledge(receive(&receiver).0);
        }
    });
    let service = service_fn(move |call| {
        let (status, dir) = (status.clone(), dir.clone());
        async move { Ok::<_, !>(answer(&status, &dir, call).await) }
    });
    api.set_nonblocking(true).unwrap();
    let incoming = UnixListenerStream::new(api.try_into().unwrap());
    tonic::transport::Server::builder().serve_with_incoming(service, incoming).await.unwrap();
}

fn listen(path: &Path) -> UnixListener {
    drop(std::fs::remove_file(path));
    UnixListener::bind(path).unwrap()
}

fn receive(listener: &UnixListener) -> (UnixStream, Vec<OwnedFd>) {
    let (stream, _) = listener.accept().unwrap();
    let (_, files) = retry(|| sockets::read(stream.as_fd()));
    (stream, files)
}

fn acknowledge(mut stream: UnixStream) {
    stream.write_all(&[sockets::ACK]).unwrap();
}

fn retry<T>(attempt: impl Fn() -> std::io::Result<T>) -> T {
    let once = |_| attempt().inspect_err(|_| std::thread::sleep(Duration::from_millis(10))).ok();
    (0..3000).find_map(once).expect("an answer within 30 s")
}

async fn answer(
    status: &watch::Sender<VmmStatus>,
    dir: &Path,
    call: hyper::Request<Body>,
) -> hyper::Response<Body> {
    let change = |change: &dyn Fn(&mut VmmStatus)| {
        status.send_modify(|status| {
            change(status);
            status.sequence += 1;
        });
        Ok(status.borrow().clone())
    };
    let exit = |reason: &str| -> ! {
        let record = json!({"reason": reason, "detail": ""});
        std::fs::write(dir.join("exit.json"), record.to_string()).unwrap();
        std::process::exit(0)
    };
    match call.uri().path().rsplit('/').next().unwrap() {
        "WatchStatus" => {
            let watch = service_fn(|_: Request<()>| {
                let statuses = WatchStream::new(status.subscribe()).map(Ok::<_, Status>);
                std::future::ready(Ok::<_, Status>(Response::new(statuses)))
            });
            Grpc::new(ProstCodec::<VmmStatus, ()>::default()).server_streaming(watch, call).await
        }
        "GetStatus" | "SetOnReboot" | "SetDiskLimits" => {
            unary(call, |()| Ok(status.borrow().clone())).await
        }
        "Pause" => unary(call, |()| change(&|it| it.set_state(VmmState::Paused))).await,
        "Resume" => unary(call, |()| change(&|it| it.set_state(VmmState::Running))).await,
        "PowerButton" => exit("shutdown"),
        "Quit" => exit("killed"),
        "HandOff" => {
            retry(|| sockets::pass(&dir.join(SUCCESSOR), "lock", &[std::io::stdin().as_fd()]));
            std::process::exit(0)
        }
        "GrowDisk" => unary(call, |()| Ok(())).await,
        "AttachDisk" => {
            let attach = |AttachDiskRequest { serial, slot, .. }| {
                change(&|it| {
                    it.disks.retain(|disk| disk.serial != serial);
                    it.disks.push(DiskStatus { serial: serial.clone(), slot, detaching: false });
                })
            };
            unary(call, attach).await
        }
        "DetachDisk" => {
            let detach = |DetachDiskRequest { serial, .. }| {
                change(&|it| it.disks.retain(|disk| disk.serial != serial))
            };
            unary(call, detach).await
        }
        "GuestAgentCall" => {
            let run = |GuestAgentCallRequest { command, .. }| match command.contains("password") {
                true => Ok(GuestAgentCallResponse { result: "{}".into() }),
                false => Err(Status::failed_precondition("the guest agent lacks this command")),
            };
            unary(call, run).await
        }
        other => Status::unimplemented(other).into_http(),
    }
}

async fn unary<T: Message + Default + 'static, U: Message + 'static>(
    call: hyper::Request<Body>,
    respond: impl Fn(T) -> Result<U, Status>,
) -> hyper::Response<Body> {
    let service = service_fn(move |request: Request<T>| {
        std::future::ready(respond(request.into_inner()).map(Response::new))
    });
    Grpc::new(ProstCodec::<U, T>::default()).unary(service, call).await
}
