//! The addresses of routed and private networks.
