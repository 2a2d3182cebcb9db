//! Accepts gRPC clients that send an invalid HTTP/2 `:authority`.
//!
//! etcd 3.4 clients send `http://HOST:PORT`, 3.5.0 clients `#initially=[HOST:PORT]`, and many clients the path of a Unix socket. Go's gRPC
//! server accepts anything, but h2 resets the stream with a protocol error before our code sees the request. So incoming header blocks are
//! scanned, and an invalid value is overwritten in place with a valid one of the same encoded length (RFC 9113, section 6.2).
//!
//! HPACK's dynamic table is indexed from the newest entry and evicts by decoded size (RFC 7541, sections 2.3 and 4). A replacement never
//! decodes to more bytes than the original, so our table holds every entry that the client's does.
//!
//! Three cases are not handled: an empty value, a value whose name comes from the dynamic table, and a Huffman-coded value with many
//! non-ASCII bytes. The last decodes to fewer bytes than any authority of its encoded length, so that connection fails once its table is
//! full.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::listener::Socket;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// `:authority` in HPACK's static table.
const AUTHORITY: u64 = 1;
/// The most continuation bytes that an HPACK integer may have.
const MAX_CONTINUATION_BYTES: u32 = 5;

/// The header name as a literal, plain and Huffman-coded, for clients that do not use the static table.
const NAME: &[u8] = b":authority";
const HUFFMAN_NAME: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
/// The symbols whose Huffman codes are 1, 2, 3... bits long, in code order (RFC 7541, appendix B). No authority contains any other symbol.
const HUFFMAN_SYMBOLS: [&str; 13] = [
    "",
    "",
    "",
    "",
    "012aceiost",
    " %-./3456789=A_bdfghlmnpru",
    ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    "&*,;XZ",
    "",
    "!\"()?",
    "'+|",
    "#>",
    "\0$@[]~",
];

/// The scanner's position in the HTTP/2 byte stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameState {
    /// In the connection preface, with the number of bytes seen.
    Preface(usize),
    /// In a frame header, with the number of bytes seen.
    Header(usize),
    /// In a payload or padding to skip, with the number of bytes left.
    Skip(u32),
    /// Before the pad length of a HEADERS frame.
    Padding,
    /// In the priority fields of a HEADERS frame, with the number of bytes left.
    Priority(u32),
    /// In a header block.
    Block,
    /// The stream is not HTTP/2 or is malformed. Nothing more is rewritten.
    Disabled,
}

/// The scanner's position in a header block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FieldState {
    Start,
    /// In a multi-byte integer: its meaning, its value so far, and the continuation bytes seen.
    Integer(IntegerKind, u64, u32),
    /// Before the length of a string.
    Length(Literal),
    /// In a string.
    Literal(Literal, Span),
}

/// Progress through a string literal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    length: usize,
    seen: usize,
    /// The string is Huffman-coded.
    coded: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IntegerKind {
    /// An indexed field or a table size update. No string follows.
    Nothing,
    /// The index of a field's name.
    Name,
    /// The length of a string, and whether the string is Huffman-coded.
    String(Literal, bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Literal {
    /// `authority` is true while the name read so far matches `:authority`.
    Name {
        authority: bool,
    },
    Value {
        authority: bool,
    },
}

/// Scans the bytes that a client sends and rewrites invalid authorities.
struct Scanner {
    at: FrameState,
    header: [u8; FRAME_HEADER_BYTES],
    /// Bytes left of the frame's header block, and of the padding after it.
    block: u32,
    padding: u32,
    field: FieldState,
}

impl Scanner {
    fn new() -> Self {
        Self { at: FrameState::Preface(0), header: [0; FRAME_HEADER_BYTES], block: 0, padding: 0, field: FieldState::Start }
    }

    /// Scans the next bytes of the stream, rewriting them in place.
    fn scan(&mut self, bytes: &mut [u8]) {
        let mut n = 0;
        while n < bytes.len() {
            match self.at {
                FrameState::Disabled => return,
                FrameState::Preface(seen) => {
                    let next = if PREFACE.get(seen) != Some(&bytes[n]) { FrameState::Disabled } else { FrameState::Preface(seen + 1) };
                    self.at = if next == FrameState::Preface(PREFACE.len()) { FrameState::Header(0) } else { next };
                    n += 1;
                }
                FrameState::Header(seen) => {
                    if let Some(slot) = self.header.get_mut(seen) {
                        *slot = bytes[n];
                    }
                    self.at = if seen + 1 == FRAME_HEADER_BYTES { self.frame() } else { FrameState::Header(seen + 1) };
                    n += 1;
                }
                FrameState::Skip(left) => {
                    let step = (bytes.len() - n).min(usize::try_from(left).unwrap_or(usize::MAX));
                    n += step;
                    self.at = skip(left - u32::try_from(step).unwrap_or(left));
                }
                FrameState::Padding => {
                    self.padding = u32::from(bytes[n]);
                    let priority = if self.header[4] & PRIORITY != 0 { 5 } else { 0 };
                    self.at = self.start_block(self.block.checked_sub(1 + self.padding), priority);
                    n += 1;
                }
                FrameState::Priority(left) => {
                    self.at = if left == 1 { self.enter_block() } else { FrameState::Priority(left - 1) };
                    n += 1;
                }
                FrameState::Block => {
                    let length = (bytes.len() - n).min(usize::try_from(self.block).unwrap_or(usize::MAX));
                    if !self.scan_fields(&mut bytes[n..n + length]) {
                        self.at = FrameState::Disabled;
                        return;
                    }
                    n += length;
                    self.block -= u32::try_from(length).unwrap_or(self.block);
                    if self.block == 0 {
                        self.at = skip(std::mem::take(&mut self.padding));
                    }
                }
            }
        }
    }

    /// Returns the state after a complete frame header.
    fn frame(&mut self) -> FrameState {
        let [high, middle, low, kind, flags, ..] = self.header;
        let length = u32::from_be_bytes([0, high, middle, low]);
        self.block = length;
        match kind {
            HEADERS if flags & PADDED != 0 => FrameState::Padding,
            HEADERS => self.start_block(Some(length), if flags & PRIORITY != 0 { 5 } else { 0 }),
            CONTINUATION => self.enter_block(),
            _ => skip(length),
        }
    }

    fn start_block(&mut self, left: Option<u32>, priority: u32) -> FrameState {
        let Some(block) = left.and_then(|left| left.checked_sub(priority)) else { return FrameState::Disabled };
        self.block = block;
        if priority > 0 { FrameState::Priority(priority) } else { self.enter_block() }
    }

    fn enter_block(&mut self) -> FrameState {
        if self.block == 0 { skip(std::mem::take(&mut self.padding)) } else { FrameState::Block }
    }

    /// Scans the next part of a header block. Returns false if it is malformed.
    fn scan_fields(&mut self, block: &mut [u8]) -> bool {
        let mut n = 0;
        while n < block.len() {
            let byte = block[n];
            self.field = match self.field {
                FieldState::Start => {
                    n += 1;
                    match byte {
                        0x80.. => integer(byte, 7, IntegerKind::Nothing),
                        0x40.. => integer(byte, 6, IntegerKind::Name),
                        0x20.. => integer(byte, 5, IntegerKind::Nothing),
                        _ => integer(byte, 4, IntegerKind::Name),
                    }
                }
                FieldState::Integer(_, _, MAX_CONTINUATION_BYTES..) => return false,
                FieldState::Integer(kind, sum, count) => {
                    n += 1;
                    let sum = sum + (u64::from(byte & 0x7f) << (7 * count));
                    if byte & 0x80 != 0 { FieldState::Integer(kind, sum, count + 1) } else { after_integer(kind, sum) }
                }
                FieldState::Length(literal) => {
                    n += 1;
                    integer(byte, 7, IntegerKind::String(literal, byte & 0x80 != 0))
                }
                FieldState::Literal(literal, span) => {
                    let step = (block.len() - n).min(span.length - span.seen);
                    let literal = scan_string(literal, span, &mut block[n..n + step]);
                    n += step;
                    let seen = span.seen + step;
                    if seen < span.length { FieldState::Literal(literal, Span { seen, ..span }) } else { after_string(literal) }
                }
            };
        }
        true
    }
}

fn skip(left: u32) -> FrameState {
    if left == 0 { FrameState::Header(0) } else { FrameState::Skip(left) }
}

fn integer(byte: u8, bits: u32, kind: IntegerKind) -> FieldState {
    let full = (1 << bits) - 1;
    let value = u64::from(byte) & full;
    if value == full { FieldState::Integer(kind, value, 0) } else { after_integer(kind, value) }
}

fn after_integer(kind: IntegerKind, integer: u64) -> FieldState {
    match kind {
        IntegerKind::Nothing => FieldState::Start,
        IntegerKind::Name if integer == 0 => FieldState::Length(Literal::Name { authority: true }),
        IntegerKind::Name => FieldState::Length(Literal::Value { authority: integer == AUTHORITY }),
        IntegerKind::String(Literal::Name { .. }, _) if integer == 0 => FieldState::Length(Literal::Value { authority: false }),
        IntegerKind::String(..) if integer == 0 => FieldState::Start,
        IntegerKind::String(literal, coded) => {
            FieldState::Literal(literal, Span { length: usize::try_from(integer).unwrap_or(usize::MAX), seen: 0, coded })
        }
    }
}

/// Returns the state after a complete string.
fn after_string(literal: Literal) -> FieldState {
    match literal {
        Literal::Name { authority } => FieldState::Length(Literal::Value { authority }),
        Literal::Value { .. } => FieldState::Start,
    }
}

/// Scans the next part of a string. An authority that is split across reads cannot be validated, so it is overwritten. Only the same-origin
/// check for browsers reads the value.
fn scan_string(literal: Literal, span: Span, part: &mut [u8]) -> Literal {
    match literal {
        Literal::Name { authority: true } => {
            let name = if span.coded { HUFFMAN_NAME } else { NAME };
            return Literal::Name { authority: span.length == name.len() && name[span.seen..].starts_with(part) };
        }
        Literal::Value { authority: true } if part.len() < span.length || !is_authority(part, span.coded) => {
            part.iter_mut().zip(span.seen..).for_each(|(byte, at)| *byte = filler(span, at));
        }
        _ => {}
    }
    literal
}

/// The byte at offset `at` of a placeholder authority that names no real host. Huffman-coded, it is `~+` repeated (two symbols in three
/// bytes), then one `&` for each remaining byte.
fn filler(span: Span, at: usize) -> u8 {
    match span.coded {
        false => b'~',
        true if at < span.length - span.length % 3 => [0xff, 0xef, 0xfb][at % 3],
        true => 0xf8,
    }
}

fn is_authority(value: &[u8], coded: bool) -> bool {
    let is_valid = |symbols: &[u8]| Authority::try_from(symbols).is_ok();
    if coded { huffman_decode(value).is_some_and(|symbols| is_valid(&symbols)) } else { is_valid(value) }
}

/// Decodes a Huffman-coded string, or returns `None` at a symbol outside [`HUFFMAN_SYMBOLS`]. The code is canonical: codes of one length
/// are consecutive and follow all codes that start with a shorter one.
fn huffman_decode(value: &[u8]) -> Option<Vec<u8>> {
    let (mut symbols, mut lengths, mut code_offset) = (Vec::new(), HUFFMAN_SYMBOLS.iter(), 0);
    for bit in value.iter().flat_map(|byte| (0..8).rev().map(move |bit| usize::from(byte >> bit & 1))) {
        let same_length = lengths.next()?.as_bytes();
        code_offset = 2 * code_offset + bit;
        match same_length.get(code_offset) {
            Some(symbol) => {
                symbols.push(*symbol);
                (lengths, code_offset) = (HUFFMAN_SYMBOLS.iter(), 0);
            }
            None => code_offset -= same_length.len(),
        }
    }
    // The remaining bits are padding, which must be shorter than a byte.
    (HUFFMAN_SYMBOLS.len() - lengths.len() < 8).then_some(symbols)
}

/// A connection whose incoming `:authority` headers are repaired.
pub(crate) struct AuthorityRepair<S> {
    stream: S,
    scanner: Scanner,
}

impl<S> AuthorityRepair<S> {
    /// Wraps a stream from which nothing has been read yet.
    pub fn new(stream: S) -> Self {
        Self { stream, scanner: Scanner::new() }
    }
}

impl<S: Socket> Socket for AuthorityRepair<S> {
    fn is_closed(&self) -> bool {
        self.stream.is_closed()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRepair<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start_block = buffer.filled().len();
        let polled = Pin::new(&mut this.stream).poll_read(context, buffer);
        if let Some(fresh) = buffer.filled_mut().get_mut(start_block..) {
            this.scanner.scan(fresh);
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRepair<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::any, sample::select};

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = payload.len().to_be_bytes();
        [&length[5..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// A header block with indexed `:method` and `:scheme`, a literal `:path`, and `field`.
    fn block(field: &[u8]) -> Vec<u8> {
        [&[0x83, 0x86, 0x44, 0x02][..], b"/a", field].concat()
    }

    fn plain(literal: &str) -> Vec<u8> {
        [&[literal.len() as u8], literal.as_bytes()].concat()
    }

    /// Huffman-codes `text` (RFC 7541, appendix B).
    fn coded(literal: &str) -> Vec<u8> {
        let table = "h100111 t01001 p101011 :1011100 /011000 %010101 200010 F1100001 X11111100 w1111000 .010111 a00011 u101101 o00111 r101100 \
            i00110 y1111010 #111111111010 =100000 [1111111111011 ]1111111111100 ~1111111111101 +11111111011 &11111000 ^11111111111100";
        let code = |symbol| table.split(' ').find_map(|entry| entry.strip_prefix(symbol)).unwrap();
        let bits: String = literal.chars().map(code).chain(["1111111"]).collect();
        let bytes = bits.as_bytes().as_chunks::<8>().0.iter().map(|byte| u8::from_str_radix(str::from_utf8(byte).unwrap(), 2).unwrap());
        std::iter::once(0x80 | bytes.len() as u8).chain(bytes).collect()
    }

    fn stream(name: &[u8], value: &[u8]) -> Vec<u8> {
        let block = block(&[name, value].concat());
        let (first, second) = block.split_at(8);
        let padded = [&[3u8, 0, 0, 0, 0, 5], &block[..], &[0; 3]].concat();
        [
            PREFACE,
            &frame(4, 0, &[0; 12]),
            &frame(0, 0, &[9; 300]),
            &frame(1, PADDED | PRIORITY, &padded),
            &frame(1, 0, first),
            &frame(9, 4, second),
        ]
        .concat()
    }

    fn scanned(bytes: &[u8], step: usize) -> Vec<u8> {
        let (mut scanner, mut bytes) = (Scanner::new(), bytes.to_vec());
        bytes.chunks_mut(step).for_each(|chunk| scanner.scan(chunk));
        bytes
    }

    #[test]
    fn an_invalid_authority_is_replaced_at_equal_length_for_any_encoding_and_split() {
        let named = |name: Vec<u8>| [vec![0x40], name].concat();
        for (from, to, stays) in [
            (plain("http://127.0.0.1:2379"), plain("~~~~~~~~~~~~~~~~~~~~~"), false),
            (plain("tmp%2Fs"), plain("~~~~~~~"), false),
            (plain("a:1,b:2"), plain("~~~~~~~"), false),
            (coded("http://h:22"), coded("~+~+&&"), false),
            (coded("/X/t%2Fp/"), coded("~+~+&"), false),
            (coded("#i=[h:2]"), coded("~+~+~+"), false),
            (coded("ha^"), coded("~+&"), false),
            (plain("127.0.0.1:2379"), plain("~~~~~~~~~~~~~~"), true),
            (coded("[::2]:22"), coded("~+~+&&"), true),
            (coded("www.Xy"), coded("~+~+"), true),
            (plain(""), plain(""), true),
        ] {
            for name in [vec![0x41], vec![0x01], named(plain(":authority")), named(coded(":authority"))] {
                let sent = stream(&name, &from);
                assert_eq!(scanned(&sent, usize::MAX), stream(&name, if stays { &from } else { &to }), "{name:x?} {from:x?}");
                assert_eq!(scanned(&sent, 1), stream(&name, &to), "{name:x?} {from:x?}");
            }
            for name in [vec![0x44], named(plain(":authoritx")), named(plain(":author")), named(coded(":authorith")), named(plain(""))] {
                assert_eq!(scanned(&stream(&name, &from), 3), stream(&name, &from), "{name:x?}");
            }
            assert!(to.len() == 1 || is_authority(&to[1..], to[0] & 0x80 != 0));
        }
    }

    #[test]
    fn unrecognized_input_is_left_unchanged() {
        let http1 = b"GET /health HTTP/1.1\r\nhost: http://x\r\n\r\n";
        assert_eq!(scanned(http1, usize::MAX), http1);
        // An integer that never ends.
        let endless = [PREFACE, &frame(1, 0, &[0xff; 400])].concat();
        assert_eq!(scanned(&endless, 7), endless);
    }

    #[test]
    fn huffman_codes_match_the_rfc_example() {
        // The example in RFC 7541, C.4.1 is "www.example.com".
        assert_eq!(coded("www.")[1..4], [0xf1, 0xe3, 0xc2]);
        let whole = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(huffman_decode(&whole).unwrap(), b"www.example.com");
    }

    proptest::proptest! {
        /// Arbitrary frames, split anywhere. Bytes that would name `:authority` occur only in DATA frames.
        #[test]
        fn other_bytes_are_never_changed(
            frames in vec((select(&[0, HEADERS, CONTINUATION][..]), any::<u8>(), vec(any::<u8>(), 0..40)), 0..8),
            rest in vec(any::<u8>(), 0..40),
            step in 1..200_usize,
        ) {
            let other = |bytes: &[u8]| bytes.iter().copied().filter(|byte| ![0x01, 0x11, 0x41].contains(byte)).collect::<Vec<_>>();
            let frames = frames.into_iter().flat_map(|(kind, flags, bytes)| frame(kind, flags, &if kind == 0 { bytes } else { other(&bytes) }));
            let bytes: Vec<u8> = PREFACE.iter().copied().chain(frames).chain(other(&rest)).collect();
            assert_eq!(scanned(&bytes, step), bytes);
        }
    }
}
