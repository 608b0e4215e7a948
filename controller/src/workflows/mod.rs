//! Workflows: how operations are carried out, and how the rows follow what the agents report.
//!
//! Operations are rows. Only the leader works on them, and it remembers nothing that the next leader
//! could not rebuild: the rows come from the store, the rest from the agents' reports, which are
//! always complete. So everything is one loop:
//!
//! ```text
//!   rows (World) ──┐
//!                  ├──► plan(), pure ──► transactions, guarded ──► store ──► rows
//!   reports ───────┤                                                  │
//!   (Observed)     │                                            desired(node), pure
//!   now ───────────┘                                                  ▼
//!         ▲                                                     the agents' sessions
//!         └─────────────────────────────────────────────────────── reports
//! ```
//!
//! Start reading at [`plan`].
//!
//! | module | subject |
//! | --- | --- |
//! | `operation`, [`cancel`] | what operations share: accepted, held, ended, cancelled |
//! | [`create`], [`start`], [`stop`], [`delete`] | the life of a domain, each from the request to the end |
//! | [`reinstall`], [`rescue`], [`resize`], [`save`] | other operations on one domain |
//! | `power` | a domain's state, as its node reports it |
//! | [`migration`], `ownership` | moving a domain, and why it never runs on two nodes |
//! | [`drain`], [`balance`] | drains, balances and returns from maintenance, made of migrations |
//! | [`dead`] | nodes that a person has declared dead, and their return |
//! | [`recovery`] | after a restore: what runs where, as the agents say |
//! | [`update`] | labels, rules of placement and policies of a domain that exists |
//! | [`snapshot`], [`volumes`], `plug`, `content` | snapshots, volumes without a domain, hot plug, new content for disks |
//! | [`nodes`], `pool`, `volume_state`, [`image`] | rows that follow the agents' reports |
//! | `garbage` | volumes, images and snapshots that nodes have to remove |
//! | [`network`], `placement` | addresses, and room on nodes |
//! | [`billing`] | tenants, plans, the life of a sold domain, usage |
//! | [`webhook`] | the queue of events that are posted |
//! | [`desired`] | what a node should have, derived from the rows |
//! | [`version`] | what the rows may hold while controllers of two releases share them |
//! | [`clock`] | the clock of deadlines, which goes on across changes of leader |
//! | [`Agenda`] | what a pass looks at: what has changed, and what waits for time to pass |
//! | [`driver`], `joined`, [`housekeeping`] | the loop itself, its transactions, and the removal of old rows |
//!
//! Only the driver reads a clock or waits.

mod agenda;
pub mod balance;
pub mod billing;
pub mod cancel;
mod checks;
pub mod clock;
pub(crate) mod cluster_identity;
mod content;
mod context;
pub mod create;
pub mod dead;
pub mod delete;
pub mod desired;
mod domain_update;
pub mod drain;
pub mod driver;
mod garbage;
pub mod housekeeping;
pub mod image;
mod joined;
pub mod migration;
pub mod network;
pub mod nodes;
mod operation;
pub(crate) mod orphans;
mod ownership;
pub mod password;
mod placement;
mod plan;
mod plug;
mod pool;
mod power;
pub mod recovery;
mod refusal;
pub mod reinstall;
pub mod rescue;
pub mod resize;
mod restart;
pub mod save;
pub mod shutdown;
pub mod snapshot;
pub mod start;
pub mod stop;
mod stranded;
#[cfg(test)]
mod tests;
pub mod tokens;
mod uefi;
pub(crate) mod unknown_data;
pub mod update;
pub mod version;
mod volume_state;
pub mod volumes;
pub mod webhook;

pub use agenda::Agenda;
pub use cancel::cancel_operation;
pub use checks::etag;
pub use context::{Context, Ids, Now, RandomIds, Settings, Step, millis, timestamp};
pub use create::{NewDomain, create_domain};
pub use delete::delete_domain;
pub use migration::migrate_domain;
pub use operation::Begun;
pub use plan::{Pass, plan};
pub use refusal::Refusal;
pub(crate) use refusal::cut;
pub use start::start_domain;
pub use stop::stop_domain;
