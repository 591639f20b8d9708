//! The contents of the blobs: files named after their digests, which other hosts store and fetch.

use crate::catalog::Digest;
use crate::message;
use crate::rdma::{Buffer, TIMEOUT};
use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

pub const PORT: u16 = 7102;

#[derive(Serialize, Deserialize)]
enum Request {
    Store,
    Fetch(Digest),
}

pub struct Files {
    directory: PathBuf,
    /// Guards the temporary file.
    writing: Mutex<()>,
}

impl Files {
    pub fn open(parent: &Path) -> Result<Self> {
        let directory = parent.join("contents");
        fs::create_dir_all(&directory)?;
        File::open(parent)?.sync_all()?;
        Ok(Self { directory, writing: Mutex::new(()) })
    }

    /// Returns once the blob is on disk.
    pub fn write(&self, blob: &[u8]) -> Result<Digest> {
        let digest = digest(blob);
        let _writing = self.writing.lock();
        let temporary = self.directory.join("temporary");
        let mut file = File::create(&temporary)?;
        file.write_all(blob)?;
        file.sync_all()?;
        fs::rename(temporary, self.directory.join(hex::encode(digest)))?;
        File::open(&self.directory)?.sync_all()?;
        Ok(digest)
    }

    pub fn read(&self, digest: Digest) -> Result<Vec<u8>> {
        verified(fs::read(self.directory.join(hex::encode(digest)))?, digest)
    }

    /// Answers another host's [`store`] or [`fetch`].
    pub fn answer(&self, peer: &TcpStream, buffer: &mut Buffer) -> Result<()> {
        peer.set_read_timeout(Some(TIMEOUT))?;
        match message::read(peer)? {
            Request::Store => message::write(peer, &self.write(buffer.receive(peer)?)?),
            Request::Fetch(digest) => buffer.send(peer, &self.read(digest)?),
        }
    }
}

/// Returns once `host` has the blob on disk.
pub fn store(host: Ipv4Addr, buffer: &mut Buffer, blob: &[u8], digest: Digest) -> Result<()> {
    let peer = request(host, &Request::Store)?;
    buffer.send(&peer, blob)?;
    ensure!(message::read::<Digest>(&peer)? == digest, "the blob was damaged in transit");
    Ok(())
}

pub fn fetch(host: Ipv4Addr, buffer: &mut Buffer, digest: Digest) -> Result<Vec<u8>> {
    let peer = request(host, &Request::Fetch(digest))?;
    verified(buffer.receive(&peer)?.to_vec(), digest)
}

fn request(host: Ipv4Addr, request: &Request) -> Result<TcpStream> {
    let peer = TcpStream::connect_timeout(&(host, PORT).into(), TIMEOUT)?;
    peer.set_read_timeout(Some(TIMEOUT))?;
    message::write(&peer, request)?;
    Ok(peer)
}

fn digest(blob: &[u8]) -> Digest {
    Sha256::digest(blob).into()
}

fn verified(blob: Vec<u8>, expected: Digest) -> Result<Vec<u8>> {
    ensure!(digest(&blob) == expected, "the blob does not match its digest");
    Ok(blob)
}
