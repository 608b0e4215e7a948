//! Reads the state of a guest's TPM from the files of `swtpm`.

use drover_tpm_state::swtpm;

use crate::disk_copy::Source;

/// The size of Proxmox's volume.
const STORED_BYTES_MAX: u64 = 4 << 20;

/// The note for a guest whose TPM moves with it. The PCRs differ, because the firmware does.
pub(crate) const IMPORTED: &str = "the TPM's state is imported, but the boot measurements change: \
    suspend BitLocker first, or have the recovery key of a disk that the TPM unlocks";

/// The note for a guest whose TPM is lost.
pub(crate) fn not_imported(reason: &str) -> String {
    format!("the TPM is not imported ({reason}): a disk that it unlocks needs its recovery key")
}

/// Reads the state, and converts it for a domain's volume. It blocks briefly.
///
/// # Errors
/// The reason why the state cannot be used.
pub(crate) fn convert(source: &Source) -> Result<Vec<u8>, String> {
    let mut disk = source.open().map_err(|error| error.to_string())?;
    let mut bytes = vec![0; disk.size().min(STORED_BYTES_MAX) as usize];
    disk.read_at(0, &mut bytes).map_err(|error| format!("{source}: {error}"))?;
    swtpm::export(&bytes).map_err(|error| format!("{source} {error}"))
}
