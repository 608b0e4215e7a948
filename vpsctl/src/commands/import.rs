//! `vpsctl image import`: one streaming call that uploads the file and receives progress.
//!
//! The controller treats the end of the request stream as the end of the file, so the stream must
//! end only after the last byte. On a read error or Ctrl-C the whole call is dropped instead, which
//! cancels the import and discards the partial image.

mod format;
mod sparse;

use std::{fmt::Display, fs::File, io::Read, path::Path, str::FromStr, sync::Arc, time::Duration};

use drover_proto::v1::{
    self, Image, ImportImageRequest, ImportImageResponse, ImportImageSpec,
    image_service_client::ImageServiceClient, import_image_request::Message,
};
use drover_types::StablePhrase::DataRequired;
use drover_types::{ImageFormat, Rejection, Sha256Sum, Sha512Sum, decode_text};
use futures::{Stream, StreamExt, stream};
use tokio::{sync::mpsc, time::timeout};

use super::{Context, files::ImageFile, request_id};
use crate::{
    args::{Format, ImportArgs},
    client::{MESSAGE_BYTES_MAX, root_cause},
    error::{Error, ImportAbortCause},
    out::{
        human::{short, time},
        json, pages,
    },
    transfer::Transfer,
    wait::interrupts,
};
pub(super) use sparse::Source;

/// Idle timeout of an import. A slow pool can take minutes to flush a large image.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The time limit for checking whether an import has already completed.
const DONE_TIME_MAX: Duration = Duration::from_secs(10);
/// The size limit of a checksum file; Debian's have a few hundred lines.
const SUMS_BYTES_MAX: u64 = 1 << 20;

pub(super) async fn run(context: &Context, args: ImportArgs) -> Result<(), Error> {
    let file = args.file.as_deref().map(ImageFile::open).transpose()?.map(Arc::new);
    let spec = spec(&args, file.as_deref())?;
    let mut interrupt = interrupts()?;
    let title = format!("import image {}", short(&spec.name));
    let image = tokio::select! {
        biased;
        image = upload(context, &spec, file, title) => image?,
        _ = interrupt.recv() => return Err(aborted(&spec, ImportAbortCause::Interrupted)),
        limit = context.cluster.deadline_passed() => {
            return Err(aborted(&spec, ImportAbortCause::Timeout(time(limit))));
        }
    };
    context.answer(|| json::object(&image), || pages::imported(&image))
}

fn spec(args: &ImportArgs, file: Option<&ImageFile>) -> Result<ImportImageSpec, Error> {
    let file_name = match &args.file {
        Some(path) => path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        None => url_file_name(args.url.as_deref().unwrap_or_default()),
    };
    let sha256 = args.sha256.as_ref().map(|sum| checksum::<Sha256Sum>("--sha256", sum, &file_name));
    let sha512 = args.sha512.as_ref().map(|sum| checksum::<Sha512Sum>("--sha512", sum, &file_name));
    let stated = args.format.map(Format::checked);
    let format = match file {
        Some(file) => format::declared(file, stated, args.member.as_deref())?,
        None => stated,
    };
    let mut spec = ImportImageSpec {
        name: args.name.image.clone(),
        sha256: sha256.transpose()?.unwrap_or_default(),
        sha512: sha512.transpose()?.unwrap_or_default(),
        url: args.url.clone().unwrap_or_default(),
        node: args.node.clone().unwrap_or_default(),
        pool: args.pool.clone().unwrap_or_default(),
        member: args.member.clone().unwrap_or_default(),
        file_bytes: file.map_or(0, |file| file.bytes),
        request_id: request_id(),
        visibility: args.access.visibility().into(),
        owner: args.access.owner.clone().unwrap_or_default(),
        details: args.details.given(),
        ..ImportImageSpec::default()
    };
    spec.set_format(match format {
        None => v1::ImageFormat::Unspecified,
        Some(ImageFormat::Raw) => v1::ImageFormat::Raw,
        Some(ImageFormat::Qcow2) => v1::ImageFormat::Qcow2,
    });
    Ok(spec)
}

/// Extracts a hexadecimal checksum from bare digits, a line of a checksum tool's output, or a
/// checksum file with an entry for `file_name`.
fn checksum<Sum>(flag: &str, given: &str, file_name: &str) -> Result<String, Error>
where
    Sum: FromStr<Err = Rejection> + Display,
{
    let refused = |why: String| Error::Usage(format!("{flag}: {why}"));
    let path = Path::new(given);
    let (from, text) = match path.is_file() {
        true => {
            let read = File::open(path).and_then(|file| {
                let mut bytes = Vec::new();
                file.take(SUMS_BYTES_MAX).read_to_end(&mut bytes).map(|_| bytes)
            });
            let bytes = read.map_err(|e| refused(format!("\"{given}\": {e}")))?;
            let text = decode_text(&bytes);
            (
                format!("\"{given}\": "),
                text.ok_or_else(|| refused(format!("\"{given}\" is not a text file")))?,
            )
        }
        false => (String::new(), given.to_owned()),
    };
    let lines: Vec<_> = text.split(['\n', '\r']).filter(|line| !line.trim().is_empty()).collect();
    let line = match lines.as_slice() {
        [] => "",
        [line] => line,
        lines => lines
            .iter()
            .find(|line| drover_types::line_names_file(line, file_name))
            .ok_or_else(|| {
                refused(format!(
                    "{from}none of the {} lines has a checksum for {file_name}",
                    lines.len()
                ))
            })?,
    };
    let sum: Result<Sum, Rejection> = line.parse();
    sum.map(|sum| sum.to_string())
        .map_err(|wrong| refused(format!("{from}{}; accepted: {}", wrong.value, wrong.accepted)))
}

/// The last segment of a URL's path, decoded.
fn url_file_name(url: &str) -> String {
    let path = url.split(['?', '#']).next().unwrap_or_default();
    let name = path.rsplit('/').next().unwrap_or_default();
    percent_encoding::percent_decode_str(name).decode_utf8_lossy().into_owned()
}

fn aborted(spec: &ImportImageSpec, how: ImportAbortCause) -> Error {
    Error::ImportAborted { image: short(&spec.name).to_owned(), how }
}

/// Uploads the source, shows progress, and returns the imported image.
pub(super) async fn upload<S: Source>(
    context: &Context,
    spec: &ImportImageSpec,
    source: Option<Arc<S>>,
    title: String,
) -> Result<Image, Error> {
    let (failed, mut failure) = mpsc::channel(1);
    let attempt = |is_sparse| {
        Box::pin(run_stream(
            context,
            spec,
            source.clone(),
            is_sparse,
            failed.clone(),
            title.clone(),
        ))
    };
    let image = async {
        match attempt(true).await {
            // An older controller or agent takes `zeros` for an empty message.
            Err(Error::Refused(status)) if DataRequired.is_in(status.message()) => {
                attempt(false).await
            }
            result => result,
        }
    };
    tokio::select! {
        biased;
        image = image => image,
        Some(error) = failure.recv() => Err(error),
    }
}

async fn run_stream<S: Source>(
    context: &Context,
    spec: &ImportImageSpec,
    file: Option<Arc<S>>,
    is_sparse: bool,
    failed: mpsc::Sender<Error>,
    title: String,
) -> Result<Image, Error> {
    // An unreachable controller has received nothing, so each attempt starts from the beginning.
    let mut answers = context
        .cluster
        .call_slow(|rpc| {
            let messages = messages(spec.clone(), file.clone(), is_sparse, failed.clone());
            async move {
                let client = ImageServiceClient::new(rpc);
                client.max_decoding_message_size(MESSAGE_BYTES_MAX).import_image(messages).await
            }
        })
        .await?;
    let mut progress = Transfer::new(title, "read, finalizing the image");
    loop {
        match timeout(IDLE_TIMEOUT, answers.message()).await {
            Ok(Ok(Some(ImportImageResponse { image: Some(image), .. }))) => return Ok(image),
            Ok(Ok(Some(update))) => {
                let total =
                    if update.bytes_total > 0 { update.bytes_total } else { spec.file_bytes };
                progress.update(update.bytes_done, total);
            }
            Ok(Ok(None)) => {
                let image = short(&spec.name);
                let text = format!(
                    "the controller finished the import of {image} without returning an image"
                );
                return Err(Error::Local(text));
            }
            // Failing over would require uploading the whole file again.
            Ok(Err(status)) if context.cluster.fail_over(&status) => {
                let lost = || aborted(spec, ImportAbortCause::Lost(root_cause(&status)));
                return done_already(context, spec).await.ok_or_else(lost);
            }
            Ok(Err(status)) => return Err(status.into()),
            Err(_) => {
                let silent = format!("{} without a response", time(IDLE_TIMEOUT));
                return Err(aborted(spec, ImportAbortCause::Timeout(silent)));
            }
        }
    }
}

/// Returns the image if the import completed but the response was lost. The controller recognizes
/// the request id and responds without needing the file.
async fn done_already(context: &Context, spec: &ImportImageSpec) -> Option<Image> {
    let asked = context.cluster.call(|rpc| {
        let spec = Message::Spec(spec.clone());
        let messages = stream::iter([ImportImageRequest { message: Some(spec) }]);
        async move { ImageServiceClient::new(rpc).import_image(messages).await }
    });
    let mut answers = asked.await.ok()?;
    let first = timeout(DONE_TIME_MAX, answers.message()).await;
    first.ok()?.ok()??.image
}

/// The request stream: the spec, then the file. A read error goes to `failed` and stalls the
/// stream.
fn messages<S: Source>(
    spec: ImportImageSpec,
    file: Option<Arc<S>>,
    is_sparse: bool,
    failed: mpsc::Sender<Error>,
) -> impl Stream<Item = ImportImageRequest> + Send + 'static {
    let message = |message| ImportImageRequest { message: Some(message) };
    let data = stream::unfold(0, move |offset: u64| {
        let (file, failed) = (file.clone(), failed.clone());
        async move {
            let file = file.filter(|file| offset < file.bytes())?;
            let read =
                tokio::task::spawn_blocking(move || sparse::read(file.as_ref(), offset, is_sparse))
                    .await;
            match read.unwrap_or_else(|e| Err(Error::Local(format!("reading the file: {e}")))) {
                Ok((parts, bytes)) => Some((stream::iter(parts).map(message), offset + bytes)),
                Err(error) => {
                    // The first error ends the import.
                    let _ = failed.try_send(error);
                    std::future::pending().await
                }
            }
        }
    });
    stream::iter([message(Message::Spec(spec))]).chain(data.flatten())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::files::CHUNK_BYTES;

    /// Ending the stream would mark the file as complete, so a truncated file must stall it.
    #[tokio::test]
    async fn a_truncated_file_does_not_end_the_stream() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("image");
        std::fs::write(&path, vec![1; 2 * CHUNK_BYTES]).unwrap();
        let file = Arc::new(ImageFile::open(&path).unwrap());
        let (failed, mut failure) = mpsc::channel(1);
        let spec = ImportImageSpec::default();
        let mut whole = Box::pin(messages(spec.clone(), Some(file.clone()), true, failed.clone()));
        let mut cut = Box::pin(messages(spec, Some(file), true, failed));
        for _ in 0..3 {
            assert!(whole.next().await.is_some(), "the spec and two chunks");
        }
        assert!(whole.next().await.is_none());
        assert!(cut.next().await.is_some(), "the spec");
        std::fs::write(&path, b"cut").unwrap();
        tokio::select! {
            biased;
            more = cut.next() => panic!("after the cut comes {more:?}"),
            error = failure.recv() => {
                assert!(error.unwrap().to_string().contains("became shorter"));
            }
        }
    }

    #[test]
    fn a_url_is_found_in_a_checksum_file() {
        let (sum, other) = ("ab".repeat(32), "cd".repeat(32));
        let sums = format!("{sum}  my d.raw\n{other}  d.raw\n");
        let find =
            |url: &str| checksum::<Sha256Sum>("--sha256", &sums, &url_file_name(url)).unwrap();
        assert_eq!(find("http://example.org/my%20d.raw"), sum);
        assert_eq!(find("http://example.org/d.raw?x=1/2#top"), other);
    }
}
