//! The agent of a node: it runs the domains that the controller assigns to the node, and reports how
//! they are. It starts a VMM process for each domain and talks to it only through its socket. VMMs
//! outlive the agent, which finds them again.
//!
//! ```text
//!  controller ──Desired──► session ──► node ──Wanted──► domain (a task each)
//!             ◄─Report───          ◄──────── ◄─View────    │ decide(): what next?
//!                                                          │ act: records, taps, process,
//!                                                          ▼      VMM's API on its socket
//!                                                     drover-vmm
//! ```
//!
//! Both directions carry levels, never edges: each message is the full picture, so that the next one
//! makes up for any that was lost, late or repeated.
//!
//! # Invariants
//!
//! - What must be remembered is on disk before it is acted on. An agent that dies in between finds
//!   records that forbid too much, never ones that forbid too little ([`records`]).
//! - An agent that has heard no controller since it started ends no guest and removes no volume (I4).
//! - A domain that hangs, or its guest, keeps no other domain waiting (I6): each has a task of its own,
//!   and each wait has a deadline ([`mod@domain`]).
//!
//! # Where to start reading
//!
//! [`decide`] is the pure function that holds every rule about domains. [`mod@domain`] carries its
//! answers out, [`node`] has the domains' tasks, and [`session`] talks to the leading controller.
//! [`records`] lists the files of a domain, and [`process`] tells how a VMM is found again. [`storage`]
//! has a task of its own for the node's pools, which makes the volumes that domains wait for; its
//! invariants stand there. Controllers and other agents call [`service`]. [`meter`] counts what domains use.
//! [`metrics`] and [`checks`] are for operators, and [`shutdown`] looks after the guests when the host goes down.

pub mod certificates;
pub mod checks;
pub mod cli;
pub mod console;
mod controllers;
pub mod decide;
pub mod domain;
pub mod error;
pub mod grants;
pub mod huge_pages;
pub mod identity;
pub mod meter;
pub mod metrics;
pub mod net;
pub mod node;
pub mod observe;
pub mod process;
pub mod records;
pub mod seed;
pub mod service;
pub mod session;
pub mod shutdown;
pub mod storage;
pub mod told;
pub mod usage;
pub mod wanted;
