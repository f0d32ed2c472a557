//! Tests that image stores written by earlier releases can be read completely.

use swarm_stored::{Encoding, check_samples, entries, recordings};

use super::*;
use crate::{Descriptor, Frame, Platform, RegistryConfig};

#[test]
fn stored_samples_are_read_without_loss() {
    check_samples::<frame_index::FrameIndex>("layer-index", Encoding::Json);
    check_samples::<Delta>("layer-delta", Encoding::Json);
    check_samples::<Frame>("layer-frame", Encoding::Json);
    // Managers store this type as the content of a registry login.
    check_samples::<RegistryConfig>("registry-access", Encoding::Json);
}

#[test]
fn recorded_images_are_complete_and_stay_unpacked() {
    for recording in recordings() {
        let directory = recording.path("worker/agent/images");
        // In any other boot, layers that were not synced yet are discarded.
        let boot = match recording.format {
            0 => "unrecorded".into(),
            _ => entries(&directory.join("layers/unsynced")).remove(0),
        };
        let boot = boot.file_name().unwrap().to_str().unwrap();
        let layers =
            LayerStore::open_in_boot(&directory.join("layers"), UnpackLimits::DEFAULT, boot).unwrap();
        let content = ContentStore::open(directory.join("content")).unwrap();
        for record in entries(&directory.join("images")) {
            let mut record: serde_json::Value = serde_json::from_slice(&fs::read(record).unwrap()).unwrap();
            let target: Descriptor = serde_json::from_value(record["target"].take()).unwrap();
            let image = ImageManifest::load(&content, &target, &Platform::linux("amd64", "")).unwrap();
            let [layer] = &image.layers[..] else { panic!("{image:?}") };
            content.read(&layer.blob, 1 << 20).unwrap();
            let passwd = fs::read_to_string(layers.path(&layer.diff_id).join("etc/passwd")).unwrap();
            assert!(passwd.starts_with("root:x:0:0"), "{passwd}");
        }
    }
}
