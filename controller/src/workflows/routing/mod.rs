//! The routes of routed networks, and the tunnels of private ones.
