//! Loads the archive of an image from a caller that the cluster does not trust.
//!
//! An engine applies each name in an archive, so one customer could replace `nginx:1` for all others. The engine therefore gets a new
//! archive, which has only the layers and the configuration of the original, and a manifest with the one requested name.

use std::io::{self, BufRead, Read, Write};
use std::path::{Component, Path};

use flate2::bufread::MultiGzDecoder;
use serde_json::{Value, json};
use tar::{Archive, Builder, EntryType, Header};

use super::pipe;
use crate::docker::Json;
use crate::error::{Error, Fault, Result};
use crate::images::transfer::wait_for_end;
use crate::images::{ImageCatalog, require, resolve};
use crate::transport::{Body, Request, response};

const MANIFEST: &str = "manifest.json";
const MAX_MANIFEST_BYTES: u64 = 1 << 20;

/// Loads an archive into the engine of this node, and returns the id of its image.
pub(crate) async fn load(catalog: &ImageCatalog, name: &str, mut archive: Body) -> Result<String> {
    // The new tagging must be later than the one that it replaces, even if clocks differ.
    resolve(catalog, name).await?;
    let (engine, (sender, body)) = (&catalog.site.local, response::streamed_body());
    let (reader, writer) = io::pipe().map_err(|error| Error::internal(error.to_string()))?;
    let tag = name.to_owned();
    let convert = async {
        let (received, sent) = tokio::join!(
            pipe::receive(&mut archive, drop, move |input| rewrite(
                input, writer, &tag
            )),
            pipe::send(&sender, move |output| {
                io::copy(&mut { reader }, output)?;
                output.flush()
            }),
        );
        // The engine must not take an incomplete archive for a complete one.
        if received.is_err() {
            let _ = sender
                .send(Err(io::Error::other("the upload has failed")))
                .await;
        }
        drop(sender);
        received.or_else(|error| sent.map_or(Ok(()), |()| Err(error)))
    };
    let load = async {
        let request = Request::post("/images/load").param("quiet", true);
        wait_for_end(
            engine,
            engine.call(request.body("application/x-tar", body)).await?,
        )
        .await
    };
    let cause = match tokio::join!(convert, load) {
        (Ok(()), Ok(())) => return Ok(require(catalog, name).await?.latest.id),
        (_, Err(error)) if error.is_disk_full() => return Err(error),
        (Err(error), _) => error.to_string(),
        (_, Err(error)) if error.fault == Fault::Internal => error.message,
        (_, Err(error)) => return Err(error),
    };
    let error = Error::invalid(format!("could not load the image {name}: {cause}"));
    Err(error.with_hint(
        "send a complete tar archive of one image in Docker's format, plain or with gzip",
    ))
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn rewrite(mut input: impl BufRead, output: impl Write, name: &str) -> io::Result<()> {
    match input.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
        true => rewrite_plain(MultiGzDecoder::new(input), output, name),
        false => rewrite_plain(input, output, name),
    }
}

fn rewrite_plain(input: impl Read, output: impl Write, name: &str) -> io::Result<()> {
    let (mut archive, mut builder, mut manifest) =
        (Archive::new(input), Builder::new(output), None);
    // The paths of an image are short. Without `raw`, an entry with a long name would be read into memory, whatever its size is.
    for entry in archive.entries()?.raw(true) {
        let mut entry = entry.map_err(|_| invalid("the input is no complete tar archive"))?;
        let (path, size) = (entry.path()?.into_owned(), entry.size());
        let path = path.strip_prefix(".").unwrap_or(&path);
        let mut header = plain_header(size);
        match entry.header().entry_type() {
            EntryType::Regular if path == Path::new(MANIFEST) => {
                manifest = serde_json::from_reader::<_, Value>(entry.take(MAX_MANIFEST_BYTES)).ok();
            }
            EntryType::Regular if is_content(path) => {
                builder.append_data(&mut header, path, entry)?
            }
            // Before version 25, Docker writes a layer that an image has twice as a link.
            EntryType::Symlink if is_content(path) && path.ends_with("layer.tar") => {
                let target = entry.link_name()?.unwrap_or_default().into_owned();
                if target.strip_prefix("..").is_ok_and(is_content) {
                    header.set_size(0);
                    header.set_entry_type(EntryType::Symlink);
                    builder.append_link(&mut header, path, target)?;
                }
            }
            _ => drop(io::copy(&mut entry, &mut io::sink())?),
        }
    }
    let manifest = manifest.ok_or_else(|| invalid("the archive has no valid manifest.json"))?;
    let [image] = manifest.items() else {
        return Err(invalid("the archive must have exactly one image"));
    };
    let manifest =
        json!([{"Config": image["Config"], "Layers": image["Layers"], "RepoTags": [name]}])
            .to_string();
    builder.append_data(
        &mut plain_header(manifest.len() as u64),
        MANIFEST,
        manifest.as_bytes(),
    )?;
    builder.into_inner().map(drop)
}

fn plain_header(size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_size(size);
    header.set_mode(0o644);
    header
}

/// Whether a path is that of a layer or a configuration. All tools name those by a digest, unlike the files with the names of images.
fn is_content(path: &Path) -> bool {
    let has_digest = |text: &str| {
        text.split(|letter: char| !letter.is_ascii_hexdigit())
            .any(|part| part.len() == 64)
    };
    path.components()
        .all(|part| matches!(part, Component::Normal(_)))
        && path.to_str().is_some_and(has_digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(bytes: &[u8]) -> Vec<(String, String)> {
        let mut archive = Archive::new(bytes);
        let read = |mut entry: tar::Entry<'_, _>| {
            (
                entry.path().unwrap().display().to_string(),
                io::read_to_string(&mut entry).unwrap(),
            )
        };
        archive
            .entries()
            .unwrap()
            .map(Result::unwrap)
            .map(read)
            .collect()
    }

    #[test]
    fn an_archive_keeps_its_content_and_loses_all_its_names() {
        let blob = format!("blobs/sha256/{}", "a".repeat(64));
        let mut builder = Builder::new(Vec::new());
        let manifest =
            json!([{"Config": blob, "Layers": [], "RepoTags": ["nginx:1"], "Parent": "sha256:1"}])
                .to_string();
        for (path, content) in [
            (MANIFEST, &*manifest),
            ("index.json", "nginx:1"),
            ("repositories", "nginx:1"),
            (&blob, "{}"),
        ] {
            builder
                .append_data(
                    &mut plain_header(content.len() as u64),
                    path,
                    content.as_bytes(),
                )
                .unwrap();
        }
        let mut link = plain_header(0);
        link.set_entry_type(EntryType::Symlink);
        builder
            .append_link(
                &mut link,
                format!("{}/layer.tar", "b".repeat(64)),
                "../manifest.json",
            )
            .unwrap();

        let mut output = Vec::new();
        rewrite(
            &builder.into_inner().unwrap()[..],
            &mut output,
            "shop.apps.internal/web:1",
        )
        .unwrap();
        let expected =
            json!([{"Config": blob, "Layers": [], "RepoTags": ["shop.apps.internal/web:1"]}]);
        assert_eq!(
            entries(&output),
            [
                (blob, "{}".to_owned()),
                (MANIFEST.to_owned(), expected.to_string())
            ]
        );
    }
}
