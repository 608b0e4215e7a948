//! Tests of detected formats, sparse uploads, limits, and images that are made from snapshots.

use std::io::Write;
use std::process::{Command, Stdio};

use drover_proto::agent::v1::VolumeSource;
use drover_proto::v1::{ImageKind, ImportSpace};

use super::*;

/// The output of a filter program.
fn through(program: &[&str], input: &[u8]) -> Vec<u8> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input).unwrap();
    std::io::Seek::rewind(&mut file).unwrap();
    let output = Command::new(program[0]).args(&program[1..]).stdin(Stdio::from(file)).output();
    output.unwrap().stdout
}

fn zeros(bytes: usize) -> ImportImageRequest {
    ImportImageRequest { message: Some(import_image_request::Message::Zeros(bytes as u64)) }
}

#[tokio::test(flavor = "multi_thread")]
async fn zeros_count_as_content_and_are_limited_like_it() {
    let node = node().await;
    let content = content();
    let sha256 = String::from_utf8(through(&["sha256sum"], &content)).unwrap();
    let sparse = |spec: ImportImageSpec, gap| {
        let mut sent = requests(spec, &content[..MIB]);
        sent.extend([zeros(0), zeros(MIB - 1), zeros(gap), data(&content[3 * MIB..])]);
        sent
    };
    for (spec, cause) in [
        (raw_spec(), "announced size"),
        (ImportImageSpec { size_bytes_max: 8 << 20, ..Default::default() }, "size_bytes_max: "),
    ] {
        let status = node.import(sparse(spec, usize::MAX)).await.unwrap_err();
        assert!(status.message().contains(cause), "{}", status.message());
        nothing_is_left(&node, cause).await;
    }
    let digest = node.import_content().await;
    for spec in [raw_spec(), ImportImageSpec::default()] {
        let spec = ImportImageSpec { sha256: sha256.clone(), ..spec };
        let image = node.import(sparse(spec, MIB + 1)).await.unwrap().image.unwrap();
        assert_eq!((image.kind(), &image.digest), (ImageKind::Disk, &digest));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compressed_download_is_detected_or_leaves_nothing() {
    let node = node().await;
    let mut cd = content();
    cd[32768..][..2048].fill(0);
    cd[32768..][..6].copy_from_slice(b"\x01CD001");
    let file = through(&["gzip", "-1"], &cd);
    let download = async |head: &str, body: &[u8], public_url_only| {
        let url = format!("http://{}/", web(vec![(head.to_owned(), body.to_vec())]).await);
        node.import(requests(ImportImageSpec { url, public_url_only, ..Default::default() }, &[]))
            .await
    };
    let with_length = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", file.len());
    let half = &file[..file.len() / 2];
    for (head, body, public_url_only, cause) in [
        (with_length.as_str(), half, false, "interrupted"),
        ("HTTP/1.1 200 OK\r\n\r\n", half, false, "it is truncated"),
        (with_length.as_str(), file.as_slice(), true, "public address"),
    ] {
        let status = download(head, body, public_url_only).await.unwrap_err();
        assert!(status.message().contains(cause), "{}", status.message());
        nothing_is_left(&node, cause).await;
    }
    let image = download(&with_length, &file, false).await.unwrap().image.unwrap();
    assert_eq!((image.kind(), image.size_bytes), (ImageKind::Iso, cd.len() as u64));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_part_becomes_an_image() {
    let node = node().await;
    node.want(vec![blank(1)], vec![]).await;
    node.until_ready(1).await;
    let mut disk = content();
    disk.resize(8 * MIB, 0);
    std::fs::write(node.path(1), &disk).unwrap();
    node.pool().create_snapshot(uid(1).parse().unwrap(), uid(0x11).parse().unwrap()).unwrap();
    std::fs::write(node.path(1), vec![1; 8 * MIB]).unwrap();

    let mut client = node.client().await;
    let part =
        |snapshot_uid| VolumeSource { pool: "main".into(), volume_uid: uid(1), snapshot_uid };
    for (snapshot_uid, code) in [(uid(9), Code::NotFound), (String::new(), Code::InvalidArgument)] {
        assert_eq!(client.create_image(part(snapshot_uid)).await.unwrap_err().code(), code);
    }
    let mut answers = client.create_image(part(uid(0x11))).await.unwrap().into_inner();
    let image = loop {
        if let Some(image) = answers.message().await.unwrap().unwrap().image {
            break image;
        }
    };
    node.until("the image", |view| view.images.iter().any(|i| i.digest == image.digest)).await;
    let imported = node.import(requests(ImportImageSpec::default(), &disk)).await.unwrap();
    let imported = imported.image.unwrap();
    assert_eq!((&image.digest, image.size_bytes), (&imported.digest, imported.size_bytes));
    let data = disk
        .chunks(drover_storage::image::CHUNK_BYTES as usize)
        .filter(|chunk| chunk.iter().any(|byte| *byte != 0));
    assert_eq!(image.allocated_bytes, data.map(|chunk| chunk.len() as u64).sum::<u64>());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_image_is_never_cloned_and_another_node_replaces_it() {
    let (a, b) = (node().await, node().await);
    let digest = a.import_content().await;
    b.import_content().await;
    let file = drover_storage::image_file(&a.dir.path().join("pool"), digest.parse().unwrap());
    let mut damaged = content();
    damaged[7] ^= 1;
    std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    std::fs::write(&file, &damaged).unwrap();

    a.want(vec![of_image(1, &digest, &[])], vec![]).await;
    let view = a.until("damaged", |view| view.images.iter().any(|image| image.damaged)).await;
    assert!(view.volumes.iter().all(|volume| volume.state() != VolumeState::Ready));
    assert!(std::fs::read(&file).unwrap() == damaged, "the only copy stays");

    a.want(vec![of_image(1, &digest, &[&b])], vec![]).await;
    a.until_ready(1).await;
    assert!(a.data(1).starts_with(&content()));
    a.until("intact", |view| matches!(&view.images[..], [image] if !image.damaged)).await;
}

/// The uploads include more compressed files than the node unpacks at once.
#[tokio::test(flavor = "multi_thread")]
async fn slow_uploads_take_no_slot_from_other_imports() {
    let node = node().await;
    let mut random = 1_u32;
    let noise = std::iter::repeat_with(|| {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (random >> 24) as u8
    });
    let disk: Vec<u8> = noise.take(MIB / 2).collect();
    let compressed = through(&["gzip", "-1"], &disk);
    let mut slow = Vec::new();
    for file in [&disk, &compressed, &disk, &compressed, &compressed] {
        let (sender, receiver) = mpsc::channel(8);
        let (most, rest) = file.split_at(file.len() - 1);
        for request in requests(ImportImageSpec::default(), most) {
            sender.send(request).await.unwrap();
        }
        let answers = node.client().await.import_image(ReceiverStream::new(receiver)).await;
        let mut answers = answers.unwrap().into_inner();
        while answers.message().await.unwrap().unwrap().bytes_done < most.len() as u64 {}
        slow.push((sender, rest, answers));
    }
    let digest = node.import_content().await;
    let zipped = requests(ImportImageSpec::default(), &through(&["gzip", "-1"], &content()));
    assert_eq!(node.import(zipped).await.unwrap().image.unwrap().digest, digest);

    let mut digests = BTreeSet::new();
    for (sender, rest, mut answers) in slow {
        sender.send(data(rest)).await.unwrap();
        drop(sender);
        while let Some(answer) = answers.message().await.unwrap() {
            digests.extend(answer.image.map(|image| image.digest));
        }
    }
    assert_eq!(digests.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_stays_within_the_unallocated_space_and_its_tenants_share() {
    let node = node().await;
    let import = async |pool_mib: u64, tenant_mib: Option<u64>, spec| {
        let tenant_bytes = tenant_mib.map(|mib| mib << 20);
        let space = Some(ImportSpace { pool_bytes: pool_mib << 20, tenant_bytes });
        node.import(requests(ImportImageSpec { space, ..spec }, &content())).await
    };
    // The image has a little more than 1 MiB of data. With format detection, it is first written to a
    // temporary file on the pool's filesystem.
    for (pool_mib, tenant_mib, spec, cause) in [
        (1, None, raw_spec(), "its unallocated 1 MiB"),
        (2, None, ImportImageSpec::default(), "its unallocated 2 MiB"),
        (8, Some(1), raw_spec(), "share has 1 MiB left"),
    ] {
        let status = import(pool_mib, tenant_mib, spec).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
        assert!(status.message().contains(cause), "{status:?}");
        nothing_is_left(&node, cause).await;
    }
    import(2, Some(2), raw_spec()).await.unwrap();
}
