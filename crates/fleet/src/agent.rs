//! The task that connects a simulated node to real controllers, in real time.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use drover_proto::USAGE_ENTRIES_MAX;
use drover_proto::agent::v1::controller_message::Message;
use drover_proto::agent::v1::meter_service_client::MeterServiceClient;
use drover_proto::agent::v1::{BookUsageRequest, UsageBatch, UsageEntry};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::{Session, SharedFleet};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// How an agent reaches the controllers, and how often.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    /// `host:port` of the controllers, which it tries in turn.
    pub controllers: Vec<String>,
    /// The longest time between two reports.
    pub report_interval: Duration,
    /// The time between two samples of the guests' loads.
    pub sample_interval: Duration,
    /// The time between two bookings of usage; `None` books only on request.
    pub booking_interval: Option<Duration>,
    /// A number from 0 to 1 that shifts its samples and bookings against those of other agents.
    pub phase: f64,
}

/// The progress of an agent's sessions.
#[derive(Clone, Debug, Default)]
pub struct AgentStatus {
    /// The number of sessions opened.
    pub sessions: u32,
    /// The number of times that all of its usage was booked.
    pub bookings: u32,
    /// The error with which a controller has refused the node. The agent has then ended.
    pub refusal: Option<Status>,
}

/// A node's agent, which stops when dropped. The node's guests keep running.
pub struct Agent {
    /// Its progress.
    pub status: watch::Receiver<AgentStatus>,
    book_now: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Agent {
    /// Keeps a session with the leading controller, on the current runtime. The fleet's clock
    /// follows the system's.
    pub fn start(fleet: &SharedFleet, node: &str, options: AgentOptions) -> Self {
        let ((sender, status), book_now) =
            (watch::channel(AgentStatus::default()), Arc::<Notify>::default());
        let task = Task {
            fleet: fleet.clone(),
            node: node.into(),
            options,
            status: sender,
            book_now: book_now.clone(),
        };
        Self { status, book_now, task: tokio::spawn(Box::pin(task.run())) }
    }

    /// Books the guests' usage without waiting for the interval.
    pub fn book_usage(&self) {
        self.book_now.notify_one();
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Task {
    fleet: SharedFleet,
    node: String,
    options: AgentOptions,
    status: watch::Sender<AgentStatus>,
    book_now: Arc<Notify>,
}

/// Usage that is not booked yet. It outlives sessions, because a failed batch is sent again.
#[derive(Default)]
struct Journal {
    booked_batches: u64,
    entries: Vec<UsageEntry>,
}

impl Task {
    async fn run(self) {
        let mut journal = Journal::default();
        for address in self.options.controllers.iter().cycle() {
            let Err(status) = self.connect(address, &mut journal).await;
            if status.code() == Code::FailedPrecondition {
                return self.status.send_modify(|all| all.refusal = Some(status));
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn connect(&self, address: &str, journal: &mut Journal) -> Result<!, Status> {
        let unavailable = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(unavailable)?;
        let channel =
            endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await.map_err(unavailable)?;
        let session = Session::open(&self.fleet, &self.node, channel.clone()).await?;
        self.status.send_modify(|status| status.sessions += 1);
        tokio::select! {
            ended = self.exchange(session) => ended,
            never = self.keep_booking(channel, journal) => Ok(never),
        }
    }

    async fn exchange(&self, mut session: Session) -> Result<!, Status> {
        let mut tick = interval(self.options.report_interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sample_due =
            Instant::now() + self.options.sample_interval.mul_f64(self.options.phase);
        loop {
            tokio::select! {
                message = session.message() => {
                    let message = message?;
                    if matches!(message, Some(Message::Desired(_))) {
                        self.advance(false);
                        tick.reset_immediately();
                    }
                    session.receive(message);
                }
                _ = tick.tick() => {
                    let with_usage = sample_due <= Instant::now();
                    if with_usage {
                        sample_due = Instant::now() + self.options.sample_interval;
                    }
                    self.advance(with_usage);
                    let report = session.report(with_usage);
                    session.send(report).await?;
                }
            }
        }
    }

    /// Unlike [`crate::Fleet::advance`], this costs nothing for the other idle nodes.
    fn advance(&self, samples: bool) {
        let mut fleet = self.fleet.lock();
        fleet.transfer(now_ms());
        if samples {
            let index = fleet.indexes[&self.node];
            fleet.measure(index);
        }
    }

    async fn keep_booking(&self, channel: Channel, journal: &mut Journal) -> ! {
        let mut meter = MeterServiceClient::new(channel);
        let period = self.options.booking_interval;
        let mut pause = period.map(|period| period.mul_f64(self.options.phase));
        loop {
            // The time limit is the normal case.
            let _ = timeout(pause.unwrap_or(Duration::MAX), self.book_now.notified()).await;
            pause = period;
            if self.book(&mut meter, journal).await.is_ok() {
                self.status.send_modify(|status| status.bookings += 1);
            }
        }
    }

    async fn book(
        &self,
        meter: &mut MeterServiceClient<Channel>,
        journal: &mut Journal,
    ) -> Result<(), Status> {
        self.advance(true);
        let hello = {
            let mut fleet = self.fleet.lock();
            let index = fleet.indexes[&self.node];
            if journal.entries.is_empty() {
                journal.entries = fleet.nodes[index].take_usage();
            }
            fleet.nodes[index].hello()
        };
        while !journal.entries.is_empty() {
            let count = journal.entries.len().min(USAGE_ENTRIES_MAX);
            let batch = Some(UsageBatch {
                journal: hello.node_uid.clone(),
                sequence: journal.booked_batches + 1,
                entries: journal.entries[..count].to_vec(),
            });
            meter.book_usage(BookUsageRequest { node: hello.node.clone(), batch }).await?;
            journal.booked_batches += 1;
            journal.entries.drain(..count);
        }
        Ok(())
    }
}

pub(crate) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
