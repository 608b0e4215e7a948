//! The metadata of the calls that the Hetzner-compatible API makes. It grants nothing: the command
//! names the call's operation, and the response reports the caller's rate limit.

use std::time::{Duration, SystemTime};

use tonic::codegen::http::{HeaderMap, Response};

use crate::workflows::account::action::Command;

/// A command and the name of its subject, separated by a space. Empty for a call that is no action.
pub(crate) const HEADER: &str = "drover-command";
pub(crate) const ALLOWANCE_HEADERS: [&str; 3] =
    ["ratelimit-limit", "ratelimit-remaining", "ratelimit-reset"];
const NAME_BYTES_MAX: usize = 40;

pub(in crate::api) fn read(headers: &HeaderMap) -> Option<Command> {
    let text = headers.get(HEADER)?.to_str().ok()?;
    let (name, subject) = text.split_once(' ').unwrap_or((text, ""));
    let is_valid =
        name.len() <= NAME_BYTES_MAX && name.bytes().all(|c| c.is_ascii_lowercase() || c == b'_');
    is_valid.then(|| Command { name: name.to_owned(), subject: subject.to_owned() })
}

pub(in crate::api) fn with_allowance<T>(
    mut response: Response<T>,
    allowance: Option<(u128, u128, Duration)>,
) -> Response<T> {
    let Some((limit, remaining, wait)) = allowance else { return response };
    let reset =
        (SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + wait).as_millis().div_ceil(1000);
    for (name, value) in ALLOWANCE_HEADERS.into_iter().zip([limit, remaining, reset]) {
        response.headers_mut().insert(name, u64::try_from(value).unwrap_or(u64::MAX).into());
    }
    response
}
