//! The leader's loops that need I/O or whole tables, and so cannot be part of a reconcile pass.

mod backup_jobs;
mod backup_writers;
mod backups;
mod billing;
mod captures;
mod catalog;
mod charges;
mod controller_addresses;
mod disk_space;
mod overdue;
mod webhooks;
