//! Ends a daemon when one of its long-running tasks or threads panics.
//!
//! Tokio only stores a task's panic in its handle, so the daemon would keep running with a part
//! missing. Each daemon therefore runs under [`supervise`], and starts the work that it cannot do
//! without through [`spawn`], [`essential`] or [`thread`].
//!
//! Work for one caller or one guest must not end the process, because the same input would end the
//! next process too (I6). It runs in an ordinary task if its failure reaches the caller, and
//! otherwise under [`restarting`]. `tests/tasks.rs` lists the files that start ordinary tasks.

use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::LazyLock;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Keeps work that panics at each attempt from filling a core and the log.
pub const RESTART_PAUSE: Duration = Duration::from_secs(2);

static FIRST_PANIC: LazyLock<watch::Sender<Option<Panic>>> = LazyLock::new(watch::Sender::default);

type Payload = Box<dyn Any + Send>;

/// The panic of an essential task or thread.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the task \"{task}\" panicked: {message}; this is a bug, please report it with the log")]
pub struct Panic {
    task: &'static str,
    message: String,
}

/// Runs a daemon's main future.
///
/// # Errors
/// An essential task or thread of this process has panicked. The caller must exit.
pub async fn supervise<T>(daemon: impl Future<Output = T>) -> Result<T, Panic> {
    let mut panics = FIRST_PANIC.subscribe();
    tokio::pin!(daemon);
    loop {
        if let Some(panic) = panics.borrow_and_update().clone() {
            return Err(panic);
        }
        tokio::select! {
            // The daemon may end because of the panic, with a less useful error.
            biased;
            _ = panics.changed() => {}
            output = &mut daemon => return Ok(output),
        }
    }
}

/// Starts an [`essential`] task on the current runtime.
pub fn spawn<F>(name: &'static str, work: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(essential(name, work))
}

/// Makes a panic in `work` end [`supervise`]. The work may finish or be cancelled.
pub fn essential<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    let work = catching(work);
    async move { work.await.unwrap_or_else(|payload| escalate(name, payload)) }
}

/// Starts a thread whose panic ends [`supervise`].
///
/// # Errors
/// The thread cannot be created.
pub fn thread(name: &'static str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let guarded = move || {
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|payload| escalate(name, payload));
    };
    std::thread::Builder::new().name(name.into()).spawn(guarded).map(drop)
}

/// Runs work for one guest, and starts it again after each panic.
pub async fn restarting<F: Future>(name: &'static str, mut start: impl FnMut() -> F) -> F::Output {
    loop {
        let reason = match catching(start()).await {
            Ok(output) => return output,
            Err(payload) => message(&payload),
        };
        tracing::error!(task = name, reason, "a task panicked; restarting it");
        tokio::time::sleep(RESTART_PAUSE).await;
    }
}

fn catching<F: Future>(work: F) -> impl Future<Output = Result<F::Output, Payload>> {
    let mut work = Box::pin(work);
    poll_fn(move |cx| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx))) {
        Ok(progress) => progress.map(Ok),
        Err(payload) => Poll::Ready(Err(payload)),
    })
}

fn escalate(task: &'static str, payload: Payload) -> ! {
    let panic = Panic { task, message: message(&payload) };
    tracing::error!(task, reason = panic.message, "an essential task panicked; exiting");
    FIRST_PANIC.send_modify(|first| {
        first.get_or_insert(panic);
    });
    resume_unwind(payload)
}

fn message(payload: &Payload) -> String {
    let formatted = || payload.downcast_ref::<String>().map(String::as_str);
    payload.downcast_ref::<&str>().copied().or_else(formatted).unwrap_or("no message").to_owned()
}
