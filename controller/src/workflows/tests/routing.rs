//! Routes, forwarding and failover hooks.
