//! The parser of `--cpu-credits`.

use drover_proto::v1::CpuCredits;

use super::lifetime;
use super::settings::of_key;

pub(crate) fn cpu_credits(text: &str) -> Result<CpuCredits, String> {
    let mut parts: Vec<_> = text.split(',').map(|part| part.trim().split_once('=')).collect();
    parts.sort_unstable();
    let [Some(("baseline", baseline)), Some(("budget", budget))] = parts[..] else {
        return Err(
            "accepted: a baseline and a budget, such as baseline=20,budget=2h; or none".into()
        );
    };
    let baseline_percent = (baseline.trim_end_matches('%').parse())
        .map_err(|_| "baseline: accepted: a percentage of one CPU, such as 20")?;
    let budget_seconds =
        of_key("budget", lifetime(budget))?.as_secs().try_into().unwrap_or(u32::MAX);
    drover_types::check_cpu_credits("credits", baseline_percent, budget_seconds)
        .map_err(|error| error.to_string())?;
    Ok(CpuCredits { baseline_percent, budget_seconds })
}
