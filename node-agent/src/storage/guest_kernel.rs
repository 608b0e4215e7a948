//! Provides the kernel of paravirtual guests, which is an image, as a file for a VMM.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_atomic_file::AtomicFile;
use drover_types::KERNEL_FILE_BYTES_MAX;
use tokio::time::timeout;

use super::{StorageHandle, View, local_first};
use crate::error::{Error, blocking};

/// The time that a start waits for the copy of a kernel that has just been selected.
const COPY_WAIT: Duration = Duration::from_secs(30);

impl StorageHandle {
    /// Writes the kernel to `path`.
    ///
    /// # Errors
    /// [`Error::Busy`] while no pool has the image.
    pub(crate) async fn write_kernel(&self, path: PathBuf) -> Result<(), Error> {
        let digest = self.kernel_digest.lock().clone().ok_or_else(|| {
            Error::Domain("the cluster's policy has no paravirtual-kernel for this node".into())
        })?;
        let find = |view: &Arc<View>| {
            let copies = view.images.iter().filter(|image| image.digest == digest);
            local_first(copies.filter_map(|image| self.pool(&image.pool))).into_iter().next()
        };
        let mut view = self.view.clone();
        let _ = timeout(COPY_WAIT, view.wait_for(|view| find(view).is_some())).await;
        let pool = find(&self.view()).ok_or_else(|| {
            Error::Busy("waiting for a copy of the paravirtual-kernel from another node".into())
        })?;
        blocking(move || {
            let image = pool.pool()?.open_image(digest.parse()?)?;
            let mut content = vec![0; image.bytes().min(KERNEL_FILE_BYTES_MAX) as usize];
            image.read_at(0, &mut content)?;
            path.parent().map(drover_storage::create_dir).transpose()?;
            let file = AtomicFile::new(&path).mode(0o444).volatile();
            file.write(content).map_err(|error| Error::io("write", &path, error))
        })
        .await
    }
}
