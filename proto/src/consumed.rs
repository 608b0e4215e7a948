//! Arithmetic on usage counters, shared by agents and controllers.

use crate::v1::Consumed;

impl Consumed {
    /// Combines each counter with the other's.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            running_ms: combine(self.running_ms, other.running_ms),
            vcpu_ms: combine(self.vcpu_ms, other.vcpu_ms),
            memory_mib_ms: combine(self.memory_mib_ms, other.memory_mib_ms),
            cpu_ms: combine(self.cpu_ms, other.cpu_ms),
            disk_written_bytes: combine(self.disk_written_bytes, other.disk_written_bytes),
            net_in_bytes: combine(self.net_in_bytes, other.net_in_bytes),
            net_out_bytes: combine(self.net_out_bytes, other.net_out_bytes),
            backups: combine(self.backups, other.backups),
            backup_bytes: combine(self.backup_bytes, other.backup_bytes),
        }
    }
}

impl std::ops::AddAssign for Consumed {
    fn add_assign(&mut self, other: Self) {
        *self = self.zip(other, u64::saturating_add);
    }
}
