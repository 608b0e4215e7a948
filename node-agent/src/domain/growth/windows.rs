//! Grows a disk's last partition and its volume in a Windows guest, with PowerShell.

use tokio::time::Instant;

use super::{GuestDisk, failure_message, user_message};
use crate::domain::guest_agent::{Filesystem, GuestAgent, printable};

/// The script's exit code when it leaves the disk alone, and prints why.
const DECLINED: i32 = 2;

/// Uses `$number` and `$bytes`, and prints the volume's path. It has no double quotes, and its lines
/// are joined, so that it survives Windows' command line as one argument.
const SCRIPT: &str = r"
$ErrorActionPreference = 'Stop';
try {
    Update-Disk -Number $number;
    if ((Get-Disk -Number $number).Size -lt $bytes) {
        'Windows has not detected the new size of the disk'; exit 2
    };
    $last = Get-Partition -DiskNumber $number | Sort-Object Offset | Select-Object -Last 1;
    $path = $last.AccessPaths | Where-Object { $_ -match '^[A-Z]:' } | Select-Object -First 1;
    if (-not $path) {
        'the last partition has no drive letter; it may be a recovery partition'; exit 2
    };
    $size = ($last | Get-PartitionSupportedSize).SizeMax;
    if ($size - $last.Size -ge 1MB) { $last | Resize-Partition -Size $size };
    $path
} catch { $_.Exception.Message -replace '\s+', ' '; exit 1 }
";

/// The disk's number, if a Windows guest has a volume on it.
pub(super) fn disk_number(all: &[Filesystem], disk: &GuestDisk) -> Option<u32> {
    let mut disks = all.iter().flat_map(|filesystem| &filesystem.disk);
    let device = &disks.find(|described| disk.is(described))?.dev;
    device.strip_prefix(r"\\.\PhysicalDrive")?.parse().ok()
}

/// Returns the path of the last volume, which now reaches the end of the disk.
pub(super) async fn grow(
    guest: &mut GuestAgent,
    number: u32,
    disk_bytes: u64,
    deadline: Instant,
) -> Result<String, String> {
    let lines: Vec<&str> = SCRIPT.lines().map(str::trim).collect();
    let script = format!("$number = {number}; $bytes = {disk_bytes};{}", lines.join(" "));
    let output = guest.run_powershell(&script, deadline).await.map_err(|e| user_message(&e))?;
    match output.exit_code {
        Some(0) => Ok(printable(&output.stdout)),
        Some(DECLINED) => Err(printable(&output.stdout)),
        _ => Err(failure_message("PowerShell", &output)),
    }
}
