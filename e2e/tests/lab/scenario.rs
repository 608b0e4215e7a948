//! The description of a scenario: its name, its function, and what it needs from the lab.

use drover_e2e::client::Watch;
use drover_e2e::guests::Guest;
use drover_e2e::{Error, Result};

use crate::world::World;

#[derive(Clone, Copy)]
pub(crate) enum Body {
    /// Starts on a cluster without domains.
    OnEmptyCluster(fn(&mut World) -> Result<()>),
    /// Starts with the small guest `web1` running on `host1`, and a client that watches it. The
    /// guest must still be running at the end, on any host, because the next scenario reuses it.
    OnSharedGuest(fn(&mut World, Guest, Watch) -> Result<()>),
}

/// The command that runs a scenario.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Tier {
    /// `make test`
    Quick,
    /// `make test-ci`
    Ci,
    /// `make test-long`
    Long,
}

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    path: &'static str,
    pub(crate) body: Body,
    pub(crate) tier: Tier,
    pub(crate) needs_exact_timers: bool,
    pub(crate) changes_topology: bool,
    pub(crate) needs_new_lab: bool,
    variables: &'static [&'static str],
}

impl Scenario {
    pub(crate) const fn new(path: &'static str, body: Body) -> Self {
        Self {
            path,
            body,
            tier: Tier::Ci,
            needs_exact_timers: false,
            changes_topology: false,
            needs_new_lab: false,
            variables: &[],
        }
    }

    /// Runs in `make test` instead of `make test-ci`.
    pub(crate) const fn quick(self) -> Self {
        Self { tier: Tier::Quick, ..self }
    }

    /// Runs in `make test-long` instead of `make test-ci`.
    pub(crate) const fn long(self) -> Self {
        Self { tier: Tier::Long, ..self }
    }

    /// For scenarios that throttle guests, measure load or time a fault. In all others the hosts'
    /// timers may fire late, which doubles the speed of emulated guests.
    pub(crate) const fn exact_timers(self) -> Self {
        Self { needs_exact_timers: true, ..self }
    }

    /// For scenarios that rewire the hosts. The next scenario gets a new lab.
    pub(crate) const fn changes_topology(self) -> Self {
        Self { changes_topology: true, ..self }
    }

    /// For scenarios that set a cluster up from nothing. They get a lab of their own.
    pub(crate) const fn needs_new_lab(self) -> Self {
        Self { needs_new_lab: true, ..self }
    }

    /// For scenarios that need files from the user. Without these variables they are skipped.
    pub(crate) const fn needs_variables(self, variables: &'static [&'static str]) -> Self {
        Self { variables, ..self }
    }

    /// Why the scenario cannot run here.
    pub(crate) fn skip_reason(&self) -> Option<String> {
        let is_unset = |name| std::env::var_os(name).is_none_or(|value| value.is_empty());
        self.variables
            .iter()
            .any(is_unset)
            .then(|| format!("needs {}", self.variables.join(" and ")))
    }

    /// Whether no other scenario can use the lab afterwards.
    pub(crate) fn ends_lab(&self) -> bool {
        self.changes_topology || self.needs_new_lab
    }

    /// `module::function`.
    pub(crate) fn name(&self) -> &'static str {
        self.path.trim_start_matches("lab::")
    }

    pub(crate) fn uses_shared_guest(&self) -> bool {
        matches!(self.body, Body::OnSharedGuest(_))
    }
}

/// A number that an environment variable overrides.
pub(crate) fn setting(name: &str, default: u64) -> Result<u64> {
    let Ok(text) = std::env::var(name) else { return Ok(default) };
    text.parse().map_err(|_| Error::other(format!("{name}={text}: a whole number is expected")))
}

/// The number of migrations in scenarios that move a guest back and forth.
pub(crate) fn migrations() -> Result<usize> {
    Ok(2 * setting("DROVER_ROUND_TRIPS", 2)?.max(1) as usize)
}

/// A [`Scenario`] named after its module and function.
macro_rules! scenario {
    ($function:ident) => {
        scenario!(@OnEmptyCluster $function)
    };
    ($function:ident, on_shared_guest) => {
        scenario!(@OnSharedGuest $function)
    };
    (@$body:ident $function:ident) => {
        Scenario::new(
            concat!(module_path!(), "::", stringify!($function)),
            $crate::scenario::Body::$body($function),
        )
    };
}
pub(crate) use scenario;
