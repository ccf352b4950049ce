//! The host side of the guest's network device: a Unix datagram socket that carries one Ethernet frame per
//! datagram.
//!
//! Incoming frames are recorded before the guest sees them. As on a real network, frames are dropped if they
//! are too large, if they arrive faster than the guest reads them, or if no peer receives them.

use anyhow::{Context, Result, ensure};
use heddle_replay_engine::AsyncQueue;
use heddle_replay_engine::machine::FRAME_BYTES_MAX;
use parking_lot::Mutex;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram as Outgoing;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use tokio::net::UnixDatagram;

/// The socket addresses of a network device, parsed from `unix:PATH[,peer=PATH]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Netdev {
    /// The path of the device's own socket, which exists while the guest is recorded.
    pub path: PathBuf,
    /// The socket that receives the guest's frames. If `None`, frames go to the most recent sender.
    pub peer: Option<PathBuf>,
}

impl FromStr for Netdev {
    type Err = String;
    fn from_str(text: &str) -> Result<Netdev, String> {
        let invalid =
            || format!("invalid network device {text:?}: expected unix:PATH or unix:PATH,peer=PATH");
        let paths = text.strip_prefix("unix:").ok_or_else(invalid)?;
        let (path, peer) = match paths.split_once(',') {
            None => (paths, None),
            Some((path, option)) => (path, Some(option.strip_prefix("peer=").ok_or_else(invalid)?)),
        };
        if path.is_empty() || peer.is_some_and(|peer| peer.is_empty() || peer.contains(',')) {
            return Err(invalid());
        }
        Ok(Netdev { path: path.into(), peer: peer.map(PathBuf::from) })
    }
}

/// The open socket of a network device. Dropping it deletes the socket file.
pub(crate) struct Network {
    incoming: Arc<UnixDatagram>,
    /// A non-Tokio handle to the same socket, for sending. Tokio caches whether a socket is writable, and a
    /// stale value would cause frames to be dropped.
    outgoing: Arc<Outgoing>,
    path: PathBuf,
    peer: Arc<Mutex<Option<PathBuf>>>,
}

impl Network {
    /// Binds the socket, replacing a socket file that an earlier recording left behind.
    pub(crate) fn open(netdev: &Netdev) -> Result<Network> {
        let path = netdev.path.clone();
        if let Ok(existing) = std::fs::symlink_metadata(&path) {
            ensure!(
                existing.file_type().is_socket(),
                "{} already exists and is not a socket",
                path.display()
            );
            std::fs::remove_file(&path).with_context(|| format!("cannot replace {}", path.display()))?;
        }
        let outgoing =
            Outgoing::bind(&path).with_context(|| format!("cannot listen on {}", path.display()))?;
        outgoing.set_nonblocking(true).context("cannot set up the network socket")?;
        let incoming = outgoing.try_clone().and_then(UnixDatagram::from_std);
        let incoming = Arc::new(incoming.context("cannot set up the network socket")?);
        let peer = Arc::new(Mutex::new(netdev.peer.clone()));
        Ok(Network { incoming, outgoing: Arc::new(outgoing), path, peer })
    }

    /// Returns a function that sends a guest frame to the peer. It never blocks, so the recording threads can
    /// call it.
    pub(crate) fn sender(&self) -> impl FnMut(&[u8]) + Send + use<> {
        let outgoing = self.outgoing.clone();
        let peer = self.peer.clone();
        move |frame: &[u8]| {
            if let Some(peer) = &*peer.lock() {
                let _ = outgoing.send_to(frame, peer);
            }
        }
    }

    /// Returns a future that forwards incoming frames to `queue` until it is dropped, and calls `wake` after
    /// each frame.
    pub(crate) fn receive<W: Fn() + Send + 'static>(
        &self,
        queue: AsyncQueue,
        wake: W,
    ) -> impl Future<Output = ()> + Send + use<W> {
        let incoming = self.incoming.clone();
        let peer = self.peer.clone();
        let is_fixed = peer.lock().is_some();
        async move {
            // The extra byte makes an oversized frame detectable even though `recv_from` truncates it.
            let mut frame = vec![0; FRAME_BYTES_MAX + 1];
            while let Ok((bytes, from)) = incoming.recv_from(&mut frame).await {
                if !is_fixed && let Some(path) = from.as_pathname() {
                    *peer.lock() = Some(path.to_path_buf());
                }
                queue.push_frame(frame[..bytes].to_vec());
                wake();
            }
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exchanges_frames_and_removes_socket_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let device = dir.path().join("device");
        let peer = dir.path().join("peer");
        let other = UnixDatagram::bind(&peer).unwrap();
        let network = Network::open(&Netdev { path: device.clone(), peer: None }).unwrap();
        let (woken, mut wakes) = tokio::sync::mpsc::unbounded_channel();
        let wake = move || {
            let _gone = woken.send(());
        };
        let receiving = tokio::spawn(network.receive(AsyncQueue::default(), wake));
        let mut send = network.sender();
        send(b"to nobody");
        other.send_to(b"hello", &device).await.unwrap();
        wakes.recv().await.unwrap();
        send(b"back");
        let mut frame = [0; 16];
        let bytes = other.recv(&mut frame).await.unwrap();
        assert_eq!(&frame[..bytes], b"back");
        receiving.abort();
        drop(network);
        assert!(!device.exists());
        std::fs::write(&device, "a file of the user's").unwrap();
        assert!(Network::open(&Netdev { path: device, peer: None }).is_err());
    }

    #[test]
    fn parses_netdev() {
        let parse = |text: &str| text.parse::<Netdev>();
        assert_eq!(parse("unix:/a").unwrap(), Netdev { path: "/a".into(), peer: None });
        assert_eq!(parse("unix:a,peer=/b").unwrap(), Netdev { path: "a".into(), peer: Some("/b".into()) });
        for invalid in
            ["", "/a", "unix:", "unix:/a,", "unix:/a,peer=", "unix:/a,/b", "unix:/a,peer=/b,c", "tap:a"]
        {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }
}
