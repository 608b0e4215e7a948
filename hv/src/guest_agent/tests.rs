//! Tests of the agent's protocol with scripted guests, which use the queues of the real device.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::virtio::console::tests::Guest;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const PING: &str = r#"{"execute":"guest-ping"}"#;

/// Runs `calls` against a scripted agent. `answer` receives each line without the sentinel, and
/// returns the chunks to send back.
fn with_agent<T>(
    mut answer: impl FnMut(&str) -> Vec<Vec<u8>> + Send,
    calls: impl AsyncFnOnce(&GuestAgent, &AtomicBool) -> T,
) -> T {
    let mut guest = Guest::new();
    guest.open_port();
    let agent = GuestAgent::new(guest.port());
    let (ended, close) = (AtomicBool::new(false), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut received = Vec::new();
            while !ended.load(Ordering::SeqCst) {
                if close.swap(false, Ordering::SeqCst) {
                    guest.close_port();
                }
                received.extend(guest.receive());
                while let Some(end) = received.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> =
                        received.drain(..=end).filter(|byte| *byte != 0xff).collect();
                    // Skip the remainder of a line truncated by closing the port, as a real agent
                    // does.
                    if serde_json::from_slice::<serde_json::Value>(&line).is_err() {
                        continue;
                    }
                    for piece in answer(str::from_utf8(&line).unwrap()) {
                        guest.transmit(&piece);
                    }
                }
                std::thread::yield_now();
            }
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            runtime.block_on(calls(&agent, &close))
        }));
        ended.store(true, Ordering::SeqCst);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The reply of the ordinary agent to the synchronisation at the start of a call.
fn sync(line: &str) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    struct Command {
        execute: String,
        arguments: Option<Arguments>,
    }
    #[derive(Deserialize)]
    struct Arguments {
        id: u64,
    }
    let command: Command = serde_json::from_str(line).unwrap();
    (command.execute == "guest-sync-delimited").then(|| {
        let id = command.arguments.unwrap().id;
        format!("\u{0}{{\"return\": {id}}}\n").replace('\0', "").into_bytes()
    })
}

fn delimited(mut answer: Vec<u8>) -> Vec<u8> {
    answer.insert(0, 0xff);
    answer
}

/// An agent that works and replies to each command with `answer`.
fn answering(text: &str) -> impl FnMut(&str) -> Vec<Vec<u8>> + Send {
    let text = text.to_owned();
    move |line| match sync(line) {
        Some(answer) => vec![delimited(answer)],
        None => vec![text.clone().into_bytes()],
    }
}

#[test]
fn results_are_returned_verbatim() {
    let text = "{\"return\": {\"a\": [1, 2.50, \"\u{e4}\"]}}\n";
    let results = with_agent(answering(text), async |agent, _| {
        [agent.call(PING, CALL_TIMEOUT).await, agent.call(PING, CALL_TIMEOUT).await]
    });
    let expected = "{\"a\": [1, 2.50, \"\u{e4}\"]}".to_owned();
    assert_eq!(results, [Ok(expected.clone()), Ok(expected)]);
}

/// Responses are reassembled from many chunks, and empty lines are skipped.
#[test]
fn large_responses_are_reassembled() {
    let large = "x".repeat(900_000);
    let text = format!("\r\n\n{{\"return\": \"{large}\"}}\r\n");
    let result = with_agent(
        |line| match sync(line) {
            Some(answer) => delimited(answer).chunks(3).map(<[u8]>::to_vec).collect(),
            None => text.as_bytes().chunks(30_000).map(<[u8]>::to_vec).collect(),
        },
        async |agent, _| agent.call(PING, CALL_TIMEOUT).await,
    );
    assert_eq!(result, Ok(format!("\"{large}\"")));
}

/// The reply to an earlier call, and the rest of a reply that was cut off, are ignored.
#[test]
fn replies_to_earlier_calls_are_ignored() {
    let mut first = true;
    let result = with_agent(
        |line| match sync(line) {
            Some(_) if std::mem::take(&mut first) => Vec::new(),
            Some(answer) => vec![
                b"{\"return\": \"late\"}\n{\"error\": {\"class\": \"GenericError\"}}\n half a"
                    .to_vec(),
                delimited(b"{\"return\": 7}\n".to_vec()),
                delimited(b"no JSON\n".to_vec()),
                delimited(answer),
            ],
            None => vec![b"{\"return\": {}}\n".to_vec()],
        },
        async |agent, _| {
            let timeout = Duration::from_millis(100);
            let silent = agent.call(PING, timeout).await.unwrap_err();
            assert_eq!(silent, AgentError::NoAnswer { waited: timeout });
            assert_eq!(silent.to_string(), "no agent in the guest answered within 100ms");
            agent.call(PING, CALL_TIMEOUT).await
        },
    );
    assert_eq!(result, Ok("{}".into()));
}

#[test]
fn errors_of_the_agent_are_passed_on() {
    let text = "{\"error\": {\"class\": \"CommandNotFound\", \"desc\": \"no \\u001b[31m way\"}}\n";
    let error = with_agent(answering(text), async |agent, _| agent.call(PING, CALL_TIMEOUT).await)
        .unwrap_err()
        .to_string();
    assert_eq!(error, "the guest agent returned an error: CommandNotFound: no  [31m way");
}

#[test]
fn malformed_replies_are_refused() {
    for (text, part) in [
        ("{\"retrun\": 1}\n", "neither \"return\" nor \"error\""),
        ("{\"return\": 1\n", "EOF"),
        ("[1]\n", "invalid"),
        ("\u{fffd}\n", "expected value"),
        (&format!("{{\"return\": {}}}\n", "[".repeat(5000)), "expected value"),
    ] {
        let error =
            with_agent(answering(text), async |agent, _| agent.call(PING, CALL_TIMEOUT).await)
                .unwrap_err();
        assert!(matches!(error, AgentError::Malformed { .. }), "{text}: {error}");
        assert!(error.to_string().contains(part), "{error}");
    }
}

/// An agent that sends a line without an end, or endless lines that are no reply, uses a bounded
/// amount of the host's memory, and the next call works.
#[test]
fn endless_replies_are_cut_off() {
    let (mut flood, mut chatter) = (true, true);
    with_agent(
        |line| match sync(line) {
            Some(answer) if flood => vec![delimited(answer)],
            Some(_) if std::mem::take(&mut chatter) => vec![vec![b'\n'; 30_000]; 150],
            Some(answer) => vec![delimited(answer)],
            None if std::mem::take(&mut flood) => vec![vec![b' '; 30_000]; 50],
            None => vec![b"{\"return\": 1}\n".to_vec()],
        },
        async |agent, _| {
            let error = agent.call(PING, CALL_TIMEOUT).await.unwrap_err();
            assert_eq!(error, AgentError::TooLarge { limit: ANSWER_BYTES_MAX });
            let error = agent.call(PING, CALL_TIMEOUT).await.unwrap_err();
            assert_eq!(error, AgentError::TooLarge { limit: STALE_BYTES_MAX });
            assert_eq!(agent.call(PING, CALL_TIMEOUT).await, Ok("1".into()));
        },
    );
}

/// A call fails at once when no agent runs in the guest, or when it ends during the call.
#[test]
fn a_call_fails_at_once_when_the_port_is_closed() {
    with_agent(answering(""), async |agent, close| {
        let call = agent.call(PING, CALL_TIMEOUT);
        let closing = async { close.store(true, Ordering::SeqCst) };
        assert_eq!(tokio::join!(call, closing).0, Err(AgentError::Closed));
        let again = agent.call(PING, CALL_TIMEOUT).await.unwrap_err().to_string();
        let text =
            "the guest agent is not running: install and start qemu-guest-agent in the guest";
        assert_eq!(again, text);
    });
}

/// Concurrent calls are sent one after another.
#[test]
fn concurrent_calls_wait_for_each_other() {
    let mut between = false;
    with_agent(
        |line| match sync(line) {
            Some(answer) => {
                assert!(!std::mem::replace(&mut between, true), "a call within a call");
                vec![delimited(answer)]
            }
            None => {
                between = false;
                vec![b"{\"return\": 1}\n".to_vec()]
            }
        },
        async |agent, _| {
            let one = || agent.call(PING, CALL_TIMEOUT);
            let all = tokio::join!(one(), one(), one());
            std::assert_matches!(all, (Ok(_), Ok(_), Ok(_)));
        },
    );
    with_agent(
        |_| Vec::new(),
        async |agent, _| {
            let _held = agent.call.lock().await;
            let waited = Duration::from_millis(20);
            assert_eq!(agent.call(PING, waited).await, Err(AgentError::Busy { waited }));
        },
    );
}

#[test]
fn only_commands_are_sent() {
    let refused = |command: &str| check(command).unwrap_err().to_string();
    check("{\"execute\":\"guest-file-read\",\"arguments\":{\"handle\":1}}").unwrap();
    assert!(refused("guest-ping").starts_with("command: expected"));
    assert!(refused("{\"arguments\":{}}").contains("missing field `execute`"));
    assert!(refused("[\"guest-ping\"]").contains("a JSON object"));
    assert!(refused("{\"execute\":\"a\"} {\"execute\":\"b\"}").contains("trailing"));
    let long = format!("{{\"execute\":\"{}\"}}", "x".repeat(COMMAND_BYTES_MAX));
    assert_eq!(refused(&long), "command: 262158 bytes; accepted: at most 262144 bytes");
}
