use serde_json::json;
use tempfile::TempDir;

use super::*;

const DATA_ROOT: &str = "/data/docker";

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
        let store = root.path().join(containerd_root).join(STORE_DIRECTORY);
        let (blobs, id) = (store.join(BLOB_DIRECTORY), Value::Null);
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

    /// Returns the content of the layers that are opened.
    async fn read(&self, architecture: &str, skipped: usize) -> io::Result<Vec<bytes::Bytes>> {
        let layers = json!({"Layers": layer_ids(architecture)});
        let image = json!({"Id": self.id, "Architecture": architecture, "RootFS": layers});
        let export = read_below(self.root.path().into(), DATA_ROOT, &image, skipped).await?;
        let mut contents = Vec::new();
        for layer in &export.archive.layers {
            let mut range = layer.range.clone();
            let chunk = export.next_chunk(&layer.hash, &mut range).await;
            contents.extend(chunk.ok().flatten());
        }
        Ok(contents)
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
