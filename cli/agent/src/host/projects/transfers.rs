//! The state of the transfers between this host and the operator's command. There is at most one in each
//! direction.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{Read, Seek as _},
    os::fd::AsFd as _,
};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::projects::{
    CHUNK,
    requests::Assemble,
    stream::{Chunks, Consumer},
};
use tokio::io::AsyncBufReadExt as _;

use super::{
    blocks::{self, BlockCache},
    directory::{Directory, transfer_file},
};
use crate::host::Input;

#[derive(Default)]
pub(super) struct Transfers {
    pub(super) outgoing: Option<Chunks>,
    incoming: Option<Consumer>,
    /// An anonymous file that holds an archive until it is unpacked.
    file: Option<File>,
    pub(super) blocks: BlockCache,
    /// The bytes that follow the next response.
    pub(super) payload: Vec<u8>,
}

/// A request reads its payload first, so that the next request is found even if this one fails.
fn read_payload(size: u64, input: &mut Input) -> Result<Vec<u8>> {
    ensure!(size <= CHUNK, "the payload is too large");
    let mut payload = Vec::with_capacity(usize::try_from(size)?);
    input.buffer().take(size).read_to_end(&mut payload)?;
    input.consume(payload.len());

    // tokio would wake another thread for each read from the pipe, and copy its bytes once more.
    let pipe = File::from(input.get_ref().as_fd().try_clone_to_owned()?);
    pipe.take(size - payload.len() as u64).read_to_end(&mut payload)?;
    ensure!(payload.len() as u64 == size, "the connection has ended");
    Ok(payload)
}

impl Transfers {
    /// Begins an incoming stream.
    pub(super) fn receive(&mut self, consume: impl FnOnce(&mut dyn Read) -> Result<()> + Send + 'static) {
        self.incoming = Some(Consumer::spawn(consume));
    }

    pub(super) fn assemble(&mut self, directory: &Directory, call: &Assemble) -> Result<BTreeSet<u64>> {
        let archive = self.file.insert(transfer_file()?).try_clone()?;
        let gaps = self.blocks.assemble(directory, call, &archive)?;
        let offsets = gaps.iter().map(|gap| gap.offset).collect();

        self.receive(move |input| blocks::fill(&archive, gaps, input));
        Ok(offsets)
    }

    pub(super) async fn read_chunk(&mut self) -> Result<u64> {
        self.payload =
            self.outgoing.as_mut().context("no stream has begun")?.next().await?.unwrap_or_default();
        Ok(self.payload.len() as u64)
    }

    pub(super) async fn write_chunk(&mut self, size: u64, input: &mut Input) -> Result<()> {
        let chunk = read_payload(size, input)?;
        self.incoming.as_mut().context("no stream has begun")?.write(chunk).await
    }

    pub(super) async fn end_stream(&mut self) -> Result<()> {
        self.incoming.take().context("no stream has begun")?.finish().await
    }

    /// Breaks both streams off.
    pub(super) async fn abort(&mut self) {
        self.outgoing = None;
        if let Some(incoming) = self.incoming.take() {
            incoming.abort().await;
        }
    }

    /// Returns the transfer file, ready to be read from its beginning.
    pub(super) fn take_file(&mut self) -> Result<File> {
        let mut file = self.file.take().context("nothing was uploaded")?;
        file.rewind()?;
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Write as _},
        os::fd::OwnedFd,
        thread,
    };

    use super::*;

    #[tokio::test]
    async fn payload_of_any_size_is_read_exactly_between_two_requests() -> Result<()> {
        for size in [0, 5, 8190, 1 << 20] {
            let (reader, mut writer) = io::pipe()?;
            let payload: Vec<u8> = (0..=250).cycle().take(size).collect();
            let sent = [b"one\n", &payload[..], b"two\n"].concat();
            let sender = thread::spawn(move || writer.write_all(&sent));

            let (mut input, mut lines) =
                (Input::new(File::from(OwnedFd::from(reader)).into()), String::new());
            input.read_line(&mut lines).await?;
            assert_eq!(read_payload(size as u64, &mut input)?, payload);
            input.read_line(&mut lines).await?;
            assert_eq!(lines, "one\ntwo\n");

            assert!(read_payload(1, &mut input).is_err());
            assert!(sender.join().is_ok_and(|sent| sent.is_ok()));
        }
        Ok(())
    }
}
