//! The subset of SPDY/3.1 that a client needs to run a command through a kubelet: opening streams and exchanging data.

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Flags a frame as the last of its stream.
const FIN: u8 = 1;
const CONTROL: u8 = 0x80;
const VERSION: u8 = 3;
const SYN_STREAM: u8 = 1;
const SYN_REPLY: u8 = 2;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
/// The size limit of a control frame.
const MAX_CONTROL_FRAME_BYTES: u32 = 64 << 10;

/// A frame's header. The payload of a data frame follows it on the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// `length` bytes for a stream, and whether they are its last.
    Data { stream: u32, length: u32, last: bool },
    /// The peer accepted a stream.
    Accepted(u32),
    /// The peer reset a stream.
    Reset(u32),
    /// A ping, to be echoed.
    Ping(u32),
    /// Any other control frame.
    Other,
}

/// The frame that opens stream `id` with the Kubernetes stream type `kind`. The headers of all streams form one zlib stream, which the
/// `first` frame starts.
pub(super) fn open(id: u32, kind: &str, first: bool) -> Vec<u8> {
    let mut headers = 1_u32.to_be_bytes().to_vec();
    for word in ["streamtype", kind] {
        headers.extend(u32::try_from(word.len()).unwrap_or_default().to_be_bytes());
        headers.extend(word.as_bytes());
    }
    let mut payload = id.to_be_bytes().to_vec();
    // No parent, no priority, no slot.
    payload.extend([0; 6]);
    if first {
        // The zlib header, without a dictionary.
        payload.extend([0x78, 0x01]);
    }
    // A stored block, then an empty one as a sync flush.
    let length = u16::try_from(headers.len()).unwrap_or_default();
    payload.push(0);
    payload.extend(length.to_le_bytes());
    payload.extend((!length).to_le_bytes());
    payload.extend(headers);
    payload.extend([0, 0, 0, 0xff, 0xff]);
    control(SYN_STREAM, &payload)
}

/// A data frame. `last` closes our half of the stream.
pub(super) fn data(stream: u32, bytes: &[u8], last: bool) -> Vec<u8> {
    let mut frame = stream.to_be_bytes().to_vec();
    frame.extend(sized(if last { FIN } else { 0 }, bytes.len()));
    frame.extend(bytes);
    frame
}

/// The reply to a ping.
pub(super) fn pong(id: u32) -> Vec<u8> {
    control(PING, &id.to_be_bytes())
}

fn control(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![CONTROL, VERSION, 0, kind];
    frame.extend(sized(0, payload.len()));
    frame.extend(payload);
    frame
}

/// Flags in the first byte, a length in the others.
fn sized(flags: u8, length: usize) -> [u8; 4] {
    (u32::from(flags) << 24 | (u32::try_from(length).unwrap_or_default() & 0xff_ffff)).to_be_bytes()
}

/// Reads a control frame, or the header of a data frame. Returns `None` at the end of the connection.
pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Frame>> {
    let head = match from.read_u32().await {
        Ok(head) => head,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    let size = from.read_u32().await?;
    let (last, length) = ((size >> 24) as u8 & FIN != 0, size & 0xff_ffff);
    if head >> 31 == 0 {
        return Ok(Some(Frame::Data { stream: head, length, last }));
    }
    if length > MAX_CONTROL_FRAME_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a control frame is too long"));
    }
    let mut payload = vec![0; length as usize];
    from.read_exact(&mut payload).await?;
    let id = payload.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    Ok(Some(match head as u8 {
        SYN_REPLY => Frame::Accepted(id),
        RST_STREAM => Frame::Reset(id),
        PING => Frame::Ping(id),
        _ => Frame::Other,
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use flate2::{Decompress, FlushDecompress};

    /// Inflating both frames in order must yield their headers.
    #[test]
    fn stream_headers_form_one_zlib_stream() {
        let mut zlib = Decompress::new(true);
        for (id, kind, first) in [(1, "error", true), (3, "stdin", false)] {
            let frame = open(id, kind, first);
            assert_eq!(frame[..4], [0x80, 3, 0, 1]);
            assert_eq!(u32::from_be_bytes(frame[4..8].try_into().unwrap()) as usize, frame.len() - 8);
            assert_eq!(frame[8..12], id.to_be_bytes());
            let mut headers = Vec::with_capacity(100);
            zlib.decompress_vec(&frame[18..], &mut headers, FlushDecompress::Sync).unwrap();
            assert_eq!(headers, [b"\0\0\0\x01\0\0\0\x0astreamtype\0\0\0\x05".as_slice(), kind.as_bytes()].concat());
        }
    }

    #[tokio::test]
    async fn frames_are_read_one_after_the_other() {
        let mut sent = control(SYN_REPLY, &[0, 0, 0, 3, 0, 0]);
        sent.extend(data(3, b"", true));
        sent.extend(pong(2));
        sent.extend(control(RST_STREAM, &[0, 0, 0, 5, 0, 0, 0, 1]));
        sent.extend(control(4, &[0; 4]));
        let mut from = sent.as_slice();
        let mut frames = Vec::new();
        while let Some(frame) = read(&mut from).await.unwrap() {
            frames.push(frame);
        }
        let last = Frame::Data { stream: 3, length: 0, last: true };
        assert_eq!(frames, [Frame::Accepted(3), last, Frame::Ping(2), Frame::Reset(5), Frame::Other]);
        assert!(read(&mut [0x80, 3, 0, 2, 0, 0, 0, 9, 1].as_slice()).await.is_err(), "an end within a frame");
    }

    proptest::proptest! {
        #[test]
        fn corrupt_frames_are_consumed_or_rejected(corruptions in proptest::collection::vec((0..80_usize, 0..=u8::MAX), 0..6), end in 0..80_usize) {
            let mut sent = [control(SYN_REPLY, &[0; 6]), pong(2), data(3, b"", true), open(1, "error", true)].concat();
            corruptions.into_iter().for_each(|(at, byte)| sent[at] = byte);
            let (mut from, mut frames) = (&sent[..end], 0);
            while let Ok(Some(_)) = futures::executor::block_on(read(&mut from)) {
                frames += 1;
                proptest::prop_assert!(frames <= end / 8);
            }
        }
    }
}
