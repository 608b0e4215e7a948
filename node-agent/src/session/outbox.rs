//! Sends a session's reports, and heartbeats whenever a report is late.

use std::time::Duration;

use drover_proto::agent::v1::{AgentMessage, Heartbeat, Lease, Report, Welcome, agent_message};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use crate::lease::{self, Leases, SentReports};

/// Timeout for sending a message, after which the session is closed.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The sending half of a session. Each error is the reason why the session ends.
pub(super) struct Outbox<'a> {
    stream: mpsc::Sender<AgentMessage>,
    welcome: &'a Welcome,
    leases: &'a Leases,
    sent: Mutex<Sent>,
    lease_wanted: Notify,
}

struct Sent {
    /// Reports and heartbeats share these numbers.
    sequence: u64,
    times: SentReports,
    /// When the last message was sent, or else when the session began.
    last: Instant,
    /// A report that changes nothing, for a controller that accepts no heartbeats.
    repetition: Option<Report>,
}

impl<'a> Outbox<'a> {
    pub(super) fn new(
        stream: mpsc::Sender<AgentMessage>,
        welcome: &'a Welcome,
        leases: &'a Leases,
    ) -> Self {
        let (times, last) = (SentReports::default(), Instant::now());
        let sent = Mutex::new(Sent { sequence: 0, times, last, repetition: None });
        Self { stream, welcome, leases, sent, lease_wanted: Notify::new() }
    }

    /// The time between reports while nothing changes.
    pub(super) fn report_interval(&self) -> Duration {
        let interval = self.welcome.report_interval.and_then(|time| Duration::try_from(time).ok());
        let interval = interval.unwrap_or(REPORT_INTERVAL_DEFAULT);
        self.shortened_for_leases(interval.clamp(REPORT_INTERVAL_MIN, REPORT_INTERVAL_MAX))
    }

    fn silence_max(&self) -> Duration {
        self.shortened_for_leases(self.report_interval() * 3 / 2)
    }

    fn shortened_for_leases(&self, time: Duration) -> Duration {
        if self.leases.are_wanted() { time.min(lease::REPORT_INTERVAL_MAX) } else { time }
    }

    /// Sends a report, with the next sequence number.
    pub(super) async fn report(&self, report: Report) -> Result<(), String> {
        self.send(|sent, wants_lease| {
            if !self.welcome.takes_heartbeats {
                sent.repetition = Some(repetition(&report, self.welcome.takes_changes));
            }
            let report = Report { sequence: sent.sequence, wants_lease, ..report };
            agent_message::Message::Report(report)
        })
        .await
    }

    /// Sends the next heartbeat at once.
    pub(super) fn request_lease(&self) {
        self.lease_wanted.notify_one();
    }

    /// Extends the leases, counting from the message that the controller has answered.
    pub(super) fn take_lease(&self, lease: &Lease) {
        let deadline = self.sent.lock().times.deadline_of(lease);
        if let Some(deadline) = deadline {
            self.leases.extend(deadline);
        }
    }

    /// Sends a heartbeat whenever a report is half an interval late.
    pub(super) async fn keep_alive(&self) -> Result<!, String> {
        let mut last_attempt = Instant::now();
        loop {
            let last = self.sent.lock().last;
            let due = last.max(last_attempt) + self.silence_max();
            let is_due = tokio::select! {
                () = sleep_until(due) => self.sent.lock().last == last,
                () = self.lease_wanted.notified() => true,
            };
            if is_due {
                self.heartbeat().await?;
                last_attempt = Instant::now();
            }
        }
    }

    async fn heartbeat(&self) -> Result<(), String> {
        if !self.welcome.takes_heartbeats && self.sent.lock().repetition.is_none() {
            return self.check_first_report();
        }
        self.send(|Sent { sequence, repetition, .. }, wants_lease| {
            let sequence = *sequence;
            match repetition.clone() {
                None => agent_message::Message::Heartbeat(Heartbeat { sequence, wants_lease }),
                Some(report) => agent_message::Message::Report(Report {
                    sequence,
                    wants_lease,
                    wall_seconds: super::wall_seconds(),
                    ..report
                }),
            }
        })
        .await
    }

    /// An older controller would take a partial report for a complete one. Until the first report,
    /// only the `Hello` of a new session keeps the node from being lost.
    fn check_first_report(&self) -> Result<(), String> {
        let lease = self.welcome.lease.and_then(|time| Duration::try_from(time).ok());
        let at_next_check = self.sent.lock().last.elapsed() + self.silence_max();
        match lease.is_some_and(|lease| at_next_check > lease * 3 / 4) {
            true => Err("the first report is not ready; reconnecting as a heartbeat".into()),
            false => Ok(()),
        }
    }

    async fn send(
        &self,
        build: impl FnOnce(&mut Sent, bool) -> agent_message::Message,
    ) -> Result<(), String> {
        let slot = timeout(SEND_TIMEOUT, self.stream.reserve()).await;
        let slot = slot.map_err(|_| "timed out sending to the controller")?;
        let slot = slot.map_err(|_| "the stream is closed")?;
        let sent = &mut *self.sent.lock();
        sent.sequence += 1;
        sent.times.note(sent.sequence);
        sent.last = Instant::now();
        slot.send(AgentMessage { message: Some(build(sent, self.leases.are_wanted())) });
        Ok(())
    }
}

fn repetition(report: &Report, as_delta: bool) -> Report {
    let mut report = report.clone();
    if as_delta {
        let Report { domains, volumes, images, snapshots, gone, .. } = &mut report;
        (*domains, *volumes, *images, *snapshots, *gone) = Default::default();
        (report.only_changes, report.same_images) = (true, true);
    }
    report
}
