//! Seeded histories of backups, with a store that fails at any operation.

use std::cell::{Cell, RefCell};
use std::io::Write;

use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::Upload;

#[derive(Default)]
struct FlakyStore {
    files: RefCell<BTreeMap<String, Vec<u8>>>,
    /// The number of operations before the one that fails.
    failure: Cell<Option<u64>>,
}

struct PendingFile<'a>(&'a FlakyStore, String, Vec<u8>);

impl FlakyStore {
    fn operate(&self) -> io::Result<()> {
        let remaining = self.failure.replace(self.failure.get().and_then(|it| it.checked_sub(1)));
        if remaining == Some(0) { Err(io::Error::other("the store failed")) } else { Ok(()) }
    }

    fn layers(&self) -> BTreeSet<String> {
        self.files.borrow().keys().filter(|it| it.ends_with(LAYER_EXTENSION)).cloned().collect()
    }
}

impl Store for FlakyStore {
    fn files(&self) -> io::Result<Vec<(String, u64)>> {
        self.operate()
            .map(|()| self.files.borrow().iter().map(|(name, it)| (name.clone(), it.len() as u64)).collect())
    }

    fn read(&self, file: &str) -> io::Result<Box<dyn Read + '_>> {
        self.operate()?;
        Ok(Box::new(io::Cursor::new(self.files.borrow().get(file).ok_or(io::ErrorKind::NotFound)?.clone())))
    }

    fn write(&self, file: &str) -> io::Result<Box<dyn Upload + '_>> {
        assert!(!self.files.borrow().contains_key(&mark_name(file)), "{file} is uploaded again");
        Ok(Box::new(PendingFile(self, file.to_owned(), Vec::new())))
    }

    fn remove(&self, file: &str) -> io::Result<()> {
        self.operate().map(|()| drop(self.files.borrow_mut().remove(file)))
    }
}

impl Write for PendingFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.2.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for PendingFile<'_> {
    fn finish(&mut self) -> io::Result<u64> {
        self.0.operate()?;
        self.0.files.borrow_mut().insert(self.1.clone(), self.2.clone());
        Ok(self.2.len() as u64)
    }
}

#[test]
fn kept_backups_keep_their_layers_through_failures_and_other_layers_are_deleted() {
    let directory = tempfile::tempdir().unwrap();
    #[expect(deprecated, reason = "backups use X25519 keys")]
    let keys = [(); 2].map(|()| [age::x25519::Identity::generate().to_public().to_string()]);
    let source = |number: u64, key: &[String]| {
        let (path, content) = (directory.path().join(number.to_string()), format!("plain {number}"));
        std::fs::write(&path, &content).unwrap();
        LayerSource {
            layer: Layer::new(format!("sha256:{}", hex(Sha256::new_with_prefix(content))), 7, key),
            path,
        }
    };
    let mut collections = 0;
    for seed in 0..30 {
        let (layers, backups, mut needs) = (FlakyStore::default(), FlakyStore::default(), BTreeMap::new());
        for step in 0..16 {
            let draw = |what: u8, limit: u64| xxh3_64(&[seed, step, what]) % limit;
            let backup = Backup::new(jiff::Timestamp::from_second(step.into()).unwrap(), true);
            let key = &keys[usize::from(step / 8)];
            // The first backups are from a release without images.
            let wanted: Vec<_> = (0..4)
                .filter(|it| step > 1 && draw(0, 16) >> it & 1 == 1)
                .map(|it| source(it, key))
                .collect();
            layers.failure.set(Some(draw(1, 30)));
            if store(&layers, &backups, &backup, &wanted, key).is_err() {
                continue;
            }
            backups.write_small(&backup.file_name(), "").unwrap();
            needs.insert(backup.file_name(), wanted);
            while needs.len() > 3 {
                backups.remove(&needs.pop_first().unwrap().0).unwrap();
            }
            let result = remove_unneeded(&layers, &backups, &backup);
            let needed: BTreeSet<String> = needs.values().flatten().map(|it| it.layer.file.clone()).collect();
            assert!(layers.layers().is_superset(&needed), "seed {seed}, step {step}");
            assert!(result.is_err() || layers.layers() == needed, "seed {seed}, step {step}");
            assert!(layers.files.borrow().values().all(|it| !it.windows(6).any(|it| it == b"plain ")));
            collections += usize::from(result.is_ok());
            match draw(2, 16) {
                0 => drop(layers.files.borrow_mut().remove(&index_name(&backup))),
                1 => drop(layers.files.borrow_mut().insert(index_name(&backup), b"[".to_vec())),
                _ => {}
            }
        }
    }
    assert!(collections > 200, "{collections}");
}
