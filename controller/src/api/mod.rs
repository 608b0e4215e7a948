//! The public API, `drover.v1`, and the services for agents. Clients may call any controller.
//!
//! Dependencies only point down this table:
//!
//! | module | subject |
//! | --- | --- |
//! | `routes`, [`standard`], [`metrics`] | the gRPC services, health checks and reflection, and `/metrics` |
//! | `background` | the leader's loops: backups, billing, webhooks, the catalogue |
//! | `handlers` | one module for each service |
//! | `pipeline` | forwarding, admission, idempotency and commits |
//! | `oidc` | the client for an identity provider |
//! | [`access`] | the rules for each role |
//! | `validate` | request validation |
//! | `transcode`, `page`, `http_client` | JSON, pagination, and calls to web servers |
//! | [`errors`] | conversion of errors to gRPC statuses |

pub mod access;
mod background;
pub mod errors;
pub(crate) mod handlers;
pub(crate) mod http_client;
pub mod metrics;
mod oidc;
mod page;
mod pipeline;
mod routes;
pub mod standard;
pub mod transcode;
pub(crate) mod validate;

pub(crate) use handlers::images::import::Upload;
pub(crate) use pipeline::precheck::Transcoder;
pub use pipeline::service::{HISTORY_MAX, SecretFiles, Service, ServiceOptions};
pub use routes::routes;
