use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::json;
use tempfile::TempDir;

use super::containerd::{BLOBS, SYSTEM_CONFIG};
use super::overlay2::{CONFIGS, LAYERS};
use super::*;

/// Returns the content of the layers that can be sent.
async fn read(root: &Path, driver: &str, image: &Value, skipped: usize) -> io::Result<Vec<String>> {
    let info = json!({"DockerRootDir": "/data/docker", "DriverStatus": [["driver-type", driver]]});
    let export = read_below(root.into(), &info, image, skipped).await?;
    let mut contents = Vec::new();
    for layer in export.archive.layers.iter().skip(skipped) {
        let content = export.chunks(layer).recv().await.unwrap()?;
        assert_eq!(content.len() as u64, layer.range.end);
        contents.push(String::from_utf8(content.into()).unwrap());
    }
    Ok(contents)
}

/// The files of a host whose containerd has an image with a variant for two architectures. Both have the layer `base`.
struct Host {
    root: TempDir,
    blobs: PathBuf,
    id: Value,
}

fn digest(content: &str) -> String {
    format!("sha256:{}", archive::hash(content.as_bytes()))
}

fn layer_ids(architecture: &str) -> Value {
    json!([digest("base"), digest(architecture)])
}

impl Host {
    fn new(containerd_root: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (blobs, id) = (root.path().join(containerd_root).join(BLOBS), Value::Null);
        fs::create_dir_all(&blobs).unwrap();
        let mut host = Self { root, blobs, id };
        let [arm, amd] = ["arm64", "amd64"].map(|architecture| {
            let ids = layer_ids(architecture);
            let config = json!({"architecture": architecture, "rootfs": {"diff_ids": ids}});
            let layers = [host.add("base"), host.add(architecture)];
            let manifest = json!({"config": host.add(&config.to_string()), "layers": layers});
            host.add(&manifest.to_string())
        });
        let index = json!({"manifests": [{"digest": digest("not pulled")}, arm, amd]});
        host.id = host.add(&index.to_string())["digest"].take();
        host
    }

    fn path(&self, content: &str) -> PathBuf {
        self.blobs.join(archive::hash(content.as_bytes()))
    }

    /// Returns the descriptor.
    fn add(&self, content: &str) -> Value {
        fs::write(self.path(content), content).unwrap();
        json!({"digest": digest(content), "size": content.len()})
    }

    async fn read(&self, architecture: &str, skipped: usize) -> io::Result<Vec<String>> {
        let layers = json!({"Layers": layer_ids(architecture)});
        let image = json!({"Id": self.id, "Architecture": architecture, "RootFS": layers});
        read(self.root.path(), CONTAINERD_DRIVER_TYPE, &image, skipped).await
    }
}

#[tokio::test]
async fn opens_the_missing_layers_of_the_inspected_variant() {
    for directory in ["data/docker/containerd/daemon", "var/lib/containerd"] {
        let host = Host::new(directory);
        assert_eq!(host.read("amd64", 0).await.unwrap(), ["base", "amd64"]);
        assert_eq!(host.read("arm64", 1).await.unwrap(), ["arm64"]);
        assert!(host.read("riscv64", 0).await.is_err());
    }
}

#[tokio::test]
async fn finds_a_directory_that_the_configuration_names() {
    let host = Host::new("mnt/images");
    let file = host.root.path().join(SYSTEM_CONFIG);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    for (config, is_found) in [
        ("#root = \"/other\"\nroot = \"/mnt/images\" # moved", true),
        ("version = 3\n root='/mnt/images'\n[grpc]", true),
        ("[plugins.other]\nroot = \"/mnt/images\"", false),
    ] {
        fs::write(&file, config).unwrap();
        assert_eq!(host.read("amd64", 0).await.is_ok(), is_found, "{config}");
    }
}

#[tokio::test]
async fn rejects_damaged_and_missing_files() {
    let host = Host::new("var/lib/containerd");
    for content in ["BASE", "ba"] {
        fs::write(host.path("base"), content).unwrap();
        assert!(host.read("amd64", 0).await.is_err());
        // A layer that the target has is not read.
        assert!(host.read("amd64", 1).await.is_ok());
    }
    fs::remove_file(host.path("amd64")).unwrap();
    assert!(host.read("amd64", 1).await.is_err());

    assert!(host.read("arm64", 1).await.is_ok());
    let index = host.blobs.join(sha256_of(host.id.text()).unwrap());
    fs::write(&index, fs::read_to_string(&index).unwrap() + " ").unwrap();
    assert!(host.read("arm64", 1).await.is_err());
}

/// Creates a classic store whose image has two layers, each with the archive `<content>`. Returns the image and the top layer's files.
fn create_classic_store(root: &Path, file: &Value) -> (Value, PathBuf) {
    let (data_root, id) = (root.join("data/docker"), digest("<content>"));
    let write = |path: PathBuf, bytes: &[u8]| {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    };
    let mut entries = GzEncoder::new(Vec::new(), Compression::fast());
    for entry in [
        &json!({"type": 2, "payload": "PA=="}),
        &json!({"type": 1, "name": ".wh.deleted", "payload": null}),
        file,
        &json!({"type": 2, "payload": "Pg=="}),
    ] {
        writeln!(entries, "{entry}").unwrap();
    }
    let entries = entries.finish().unwrap();
    for (name, chain) in [("base", &id), ("top", &digest(&format!("{id} {id}")))] {
        let metadata = data_root.join(LAYERS).join(sha256_of(chain).unwrap());
        write(metadata.join("cache-id"), name.as_bytes());
        write(metadata.join("tar-split.json.gz"), &entries);
    }
    let files = data_root.join("overlay2/top/diff");
    write(files.join("etc/file"), b"content");
    let config = json!({"rootfs": {"diff_ids": [id, id]}}).to_string();
    let path = data_root
        .join(CONFIGS)
        .join(archive::hash(config.as_bytes()));
    write(path, config.as_bytes());
    (json!({"Id": digest(&config)}), files)
}

#[tokio::test]
async fn joins_a_classic_layer_only_from_its_own_regular_files() {
    for (field, name, is_accepted) in [
        ("name", "./etc/file", true),
        ("name", "/etc/file", true),
        ("name_raw", "/w==", true),
        ("name", "changed", false),
        ("name", "missing", false),
        ("name", "../outside", false),
        ("name", "link/outside", false),
        ("name", "pipe", false),
    ] {
        let root = tempfile::tempdir().unwrap();
        let file = json!({"type": 1, field: name, "size": 7, "payload": "AAAAAAAAAAA="});
        let (image, files) = create_classic_store(root.path(), &file);
        fs::write(files.join(OsStr::from_bytes(&[0xff])), "content").unwrap();
        fs::write(files.join("changed"), "CONTENT").unwrap();
        fs::write(files.join("../outside"), "content").unwrap();
        std::os::unix::fs::symlink("..", files.join("link")).unwrap();
        mknodat(CWD, files.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        let expected = is_accepted.then(|| vec!["<content>".to_owned()]);
        assert_eq!(
            read(root.path(), "", &image, 1).await.ok(),
            expected,
            "{name}"
        );
    }
}
