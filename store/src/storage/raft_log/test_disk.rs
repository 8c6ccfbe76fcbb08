//! A fault-injecting disk for tests. It records every call, so that a test can build the state after a power
//! loss at any of them. It can also simulate a full disk and failing syncs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::disk::{Disk, OsDisk};

/// Creates a temporary directory, on tmpfs if possible, because syncs are cheap there.
pub(crate) fn temp_dir() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    tempfile::tempdir_in(parent).expect("cannot create a temporary directory")
}

/// The size of a sector, which a disk writes atomically: a power loss leaves each sector old or new.
const SECTOR: u64 = 512;

/// A call that changes the disk.
#[derive(Debug, Clone)]
enum DiskOp {
    Link { name: String, file: usize },
    Rename { from: String, to: String },
    Unlink { name: String },
    SyncDir,
    Write { file: usize, offset: u64, bytes: Vec<u8> },
    SetLen { file: usize, len: u64 },
    Sync { file: usize },
}

/// A `Disk` that uses real files and records every change. Clones refer to the same disk.
#[derive(Clone, Default)]
pub(crate) struct TestDisk(Arc<Mutex<DiskState>>);

#[derive(Default)]
struct DiskState {
    ops: Vec<DiskOp>,
    /// Maps each file name to the file's number, which acts as an inode number.
    names: BTreeMap<String, usize>,
    file_count: usize,
    free_bytes: Option<u64>,
    sync_fails: bool,
}

pub(crate) struct TestFile {
    file: File,
    number: usize,
}

impl TestDisk {
    /// Returns the number of calls recorded so far.
    pub(crate) fn calls(&self) -> usize {
        self.0.lock().ops.len()
    }

    /// Returns the length of a file, and the number of its bytes that were never written.
    pub(crate) fn unwritten(&self, name: &str) -> (usize, usize) {
        let state = self.0.lock();
        let mut written = Vec::new();
        for op in &state.ops {
            match op {
                DiskOp::Write { file, offset, bytes } if state.names.get(name) == Some(file) => {
                    let start = usize::try_from(*offset).expect("test files are small");
                    written.resize(written.len().max(start + bytes.len()), false);
                    written[start..start + bytes.len()].fill(true);
                }
                DiskOp::SetLen { file, len } if state.names.get(name) == Some(file) => {
                    written.resize(usize::try_from(*len).expect("test files are small"), false);
                }
                _ => {}
            }
        }
        (written.len(), written.iter().filter(|&&written| !written).count())
    }

    /// Returns whether a file was synced before anything was written to it.
    pub(crate) fn was_synced_first(&self, name: &str) -> bool {
        let state = self.0.lock();
        let number = state.names.get(name).copied();
        let first = state.ops.iter().find_map(|op| match op {
            DiskOp::Sync { file } if Some(*file) == number => Some(true),
            DiskOp::Write { file, .. } | DiskOp::SetLen { file, .. } if Some(*file) == number => Some(false),
            _ => None,
        });
        first == Some(true)
    }

    /// Sets how many more bytes can be written; `None` for no limit.
    pub(crate) fn set_free_bytes(&self, free_bytes: Option<u64>) {
        self.0.lock().free_bytes = free_bytes;
    }

    /// Makes all further syncs fail.
    pub(crate) fn break_syncs(&self) {
        self.0.lock().sync_fails = true;
    }

    /// Makes syncs succeed again.
    pub(crate) fn restore_syncs(&self) {
        self.0.lock().sync_fails = false;
    }

    /// Writes to `dir` the files that a power loss after `calls` calls would leave.
    ///
    /// `survives` is called for each sector of unsynced data, and for each unsynced change of a directory
    /// entry or file length. Those metadata changes are journalled, so every change after a lost one is lost
    /// too.
    pub(crate) fn simulate_power_loss(&self, calls: usize, dir: &Path, survives: &mut dyn FnMut() -> bool) {
        let mut files: Vec<SimulatedFile> = Vec::new();
        let mut names = BTreeMap::new();
        let mut unsynced = Vec::new();
        for op in &self.0.lock().ops[..calls] {
            match op {
                DiskOp::Link { file, .. } if *file == files.len() => {
                    files.push(SimulatedFile::default());
                    unsynced.push(op.clone());
                }
                DiskOp::Link { .. } | DiskOp::Rename { .. } | DiskOp::Unlink { .. } => {
                    unsynced.push(op.clone());
                }
                DiskOp::SyncDir => unsynced.drain(..).for_each(|op| apply_directory_op(&mut names, &op)),
                DiskOp::Write { file, .. } | DiskOp::SetLen { file, .. } => {
                    files[*file].unsynced.push(op.clone());
                }
                DiskOp::Sync { file } => files[*file].apply_unsynced(&mut || true),
            }
        }
        unsynced.iter().take_while(|_| survives()).for_each(|op| apply_directory_op(&mut names, op));
        for file in &mut files {
            file.apply_unsynced(survives);
        }
        for (name, file) in names {
            std::fs::write(dir.join(name), &files[file].bytes).expect("cannot write the simulated file");
        }
    }

    fn record(&self, op: DiskOp) {
        self.0.lock().ops.push(op);
    }

    fn opened(&self, path: &Path, file: File) -> TestFile {
        let mut state = self.0.lock();
        let name = name(path);
        let number = if let Some(&number) = state.names.get(&name) {
            number
        } else {
            let number = state.file_count;
            state.file_count += 1;
            state.names.insert(name.clone(), number);
            state.ops.push(DiskOp::Link { name, file: number });
            number
        };
        TestFile { file, number }
    }
}

/// The durable content of a file, and the writes that may or may not survive.
#[derive(Default)]
struct SimulatedFile {
    bytes: Vec<u8>,
    unsynced: Vec<DiskOp>,
}

impl SimulatedFile {
    fn apply_unsynced(&mut self, survives: &mut dyn FnMut() -> bool) {
        let mut lengths_survive = true;
        for op in std::mem::take(&mut self.unsynced) {
            match op {
                DiskOp::Write { offset, bytes, .. } => self.write(offset, &bytes, survives),
                DiskOp::SetLen { len, .. } => {
                    lengths_survive &= survives();
                    if lengths_survive {
                        self.bytes.resize(usize::try_from(len).expect("test files are small"), 0);
                    }
                }
                _ => unreachable!("only writes and length changes are queued for a file"),
            }
        }
    }

    fn write(&mut self, offset: u64, bytes: &[u8], survives: &mut dyn FnMut() -> bool) {
        let mut rest = bytes;
        let mut at = offset;
        while !rest.is_empty() {
            let chunk_len =
                usize::try_from(SECTOR - at % SECTOR).expect("the sector size fits in usize").min(rest.len());
            if survives() {
                let start = usize::try_from(at).expect("test files are small");
                if self.bytes.len() < start + chunk_len {
                    self.bytes.resize(start + chunk_len, 0);
                }
                self.bytes[start..start + chunk_len].copy_from_slice(&rest[..chunk_len]);
            }
            rest = &rest[chunk_len..];
            at += chunk_len as u64;
        }
    }
}

fn apply_directory_op(names: &mut BTreeMap<String, usize>, op: &DiskOp) {
    match op {
        DiskOp::Link { name, file } => {
            names.insert(name.clone(), *file);
        }
        DiskOp::Rename { from, to } => {
            let file = names.remove(from).expect("a renamed file must exist");
            names.insert(to.clone(), file);
        }
        DiskOp::Unlink { name } => {
            names.remove(name);
        }
        _ => unreachable!("only directory operations are passed to this function"),
    }
}

fn name(path: &Path) -> String {
    path.file_name().expect("the path must have a file name").to_string_lossy().into_owned()
}

fn enospc() -> io::Error {
    io::Error::from_raw_os_error(nix::errno::Errno::ENOSPC as i32)
}

impl Disk for TestDisk {
    type File = TestFile;

    fn create(&self, path: &Path) -> io::Result<TestFile> {
        Ok(self.opened(path, OsDisk.create(path)?))
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<TestFile> {
        Ok(self.opened(path, OsDisk.open(path, writable)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)?;
        let mut state = self.0.lock();
        if let Some(file) = state.names.remove(&name(from)) {
            state.names.insert(name(to), file);
        }
        state.ops.push(DiskOp::Rename { from: name(from), to: name(to) });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)?;
        self.0.lock().names.remove(&name(path));
        self.record(DiskOp::Unlink { name: name(path) });
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        self.record(DiskOp::SyncDir);
        Ok(())
    }

    fn read_at(&self, file: &TestFile, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        OsDisk.read_at(&file.file, buffer, offset)
    }

    fn write_at(&self, file: &TestFile, bytes: &[u8], offset: u64) -> io::Result<()> {
        let writable = {
            let mut state = self.0.lock();
            let writable = state.free_bytes.map_or(bytes.len() as u64, |free| free.min(bytes.len() as u64));
            state.free_bytes = state.free_bytes.map(|free| free - writable);
            usize::try_from(writable).expect("the count is at most the length of the buffer")
        };
        OsDisk.write_at(&file.file, &bytes[..writable], offset)?;
        self.record(DiskOp::Write { file: file.number, offset, bytes: bytes[..writable].to_vec() });
        if writable == bytes.len() { Ok(()) } else { Err(enospc()) }
    }

    fn set_len(&self, file: &TestFile, len: u64) -> io::Result<()> {
        OsDisk.set_len(&file.file, len)?;
        self.record(DiskOp::SetLen { file: file.number, len });
        Ok(())
    }

    fn allocate(&self, file: &TestFile, offset: u64, len: u64) -> io::Result<()> {
        if self.0.lock().free_bytes.is_some_and(|free| free < len) {
            return Err(enospc());
        }
        self.set_len(file, offset + len)
    }

    fn sync(&self, file: &TestFile) -> io::Result<()> {
        if self.0.lock().sync_fails {
            return Err(io::Error::from_raw_os_error(nix::errno::Errno::EIO as i32));
        }
        self.record(DiskOp::Sync { file: file.number });
        Ok(())
    }

    fn len(&self, file: &TestFile) -> io::Result<u64> {
        OsDisk.len(&file.file)
    }
}
