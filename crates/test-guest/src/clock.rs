//! Checks the guest's clock and timers. `vpsctl` compares the time with its own.

use std::time::{Duration, Instant, SystemTime};

use crate::{Result, context, cpu, read_text};

const SLEEP: Duration = Duration::from_millis(10);
const ROUNDS: usize = 10;

pub(crate) fn unix_micros() -> Result<String> {
    let time = SystemTime::UNIX_EPOCH.elapsed().map_err(context("the clock"))?;
    Ok(time.as_micros().to_string())
}

/// Time must not go backwards when a thread changes vCPUs, and timers must fire on each vCPU.
pub(crate) fn check() -> Result<String> {
    let delay = median_timer_delay(Instant::now, std::thread::sleep)?;
    let source = read_text("/sys/devices/system/clocksource/clocksource0/current_clocksource")?;
    Ok(format!("{source} is monotonic; median timer delay {delay:.1?}"))
}

fn median_timer_delay(mut now: impl FnMut() -> Instant, sleep: fn(Duration)) -> Result<Duration> {
    let (mut last, mut delays) = (now(), Vec::new());
    for _ in 0..ROUNDS {
        cpu::on_each(|cpu| {
            let start = now();
            if start < last {
                return Err(format!("the clock of vCPU {cpu} is {:.1?} behind", last - start));
            }
            sleep(SLEEP);
            last = now();
            let delay = (last - start).checked_sub(SLEEP);
            delays.push(delay.ok_or_else(|| format!("a timer of vCPU {cpu} fired early"))?);
            Ok(())
        })?;
    }
    delays.sort();
    Ok(delays[delays.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_goes_back_and_an_early_timer_are_found() {
        let check = |step: fn(Instant) -> Instant| {
            let mut time = Instant::now();
            let now = || {
                time = step(time);
                time
            };
            median_timer_delay(now, |_| ())
        };
        assert_eq!(check(|time| time + 3 * SLEEP), Ok(2 * SLEEP));
        assert!(check(|time| time - SLEEP).unwrap_err().contains("behind"));
        assert!(check(|time| time + SLEEP / 2).unwrap_err().contains("fired early"));
    }
}
