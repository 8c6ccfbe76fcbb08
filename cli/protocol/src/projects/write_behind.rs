//! Writes a large file while the disk works in parallel.

use std::{
    fs::File,
    io::{self, Write},
};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

const WINDOW_BYTES: usize = 32 << 20;

/// A file whose pages go to the disk and leave the page cache as it grows. The final sync is then short, and
/// a backup does not evict the cached files of the services.
pub struct WriteBehind<'a> {
    file: &'a File,
    unreleased_bytes: usize,
}

impl<'a> WriteBehind<'a> {
    pub fn new(file: &'a File) -> Self {
        Self { file, unreleased_bytes: 0 }
    }
}

impl Write for WriteBehind<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unreleased_bytes >= WINDOW_BYTES {
            // This starts to write the dirty pages, and drops the clean ones. It fails for a pipe.
            let _ = posix_fadvise(self.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
            self.unreleased_bytes = 0;
        }

        let length = self.file.write(bytes)?;
        self.unreleased_bytes += length;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
