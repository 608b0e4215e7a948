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
    let (mut last, mut delays) = (Instant::now(), Vec::new());
    for _ in 0..ROUNDS {
        cpu::on_each(|cpu| {
            let start = Instant::now();
            if start < last {
                return Err(format!("the clock of vCPU {cpu} is {:.1?} behind", last - start));
            }
            std::thread::sleep(SLEEP);
            last = Instant::now();
            let delay = (last - start).checked_sub(SLEEP);
            delays.push(delay.ok_or_else(|| format!("a timer of vCPU {cpu} fired early"))?);
            Ok(())
        })?;
    }
    delays.sort();
    let source = read_text("/sys/devices/system/clocksource/clocksource0/current_clocksource")?;
    Ok(format!("{source} is monotonic; median timer delay {:.1?}", delays[delays.len() / 2]))
}
