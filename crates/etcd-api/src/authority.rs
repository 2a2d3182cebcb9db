//! Lets clients in that send something else where HTTP/2 wants an authority.
//!
//! etcd 3.4's clients put `http://HOST:PORT` into `:authority`, those of 3.5.0 `#initially=[HOST:PORT]`, and many the path of a Unix socket. Go's
//! gRPC servers take anything. Ours would end the stream with a protocol error before any code of ours sees it. So the bytes of header blocks are
//! looked at as they come in, and such a value is overwritten with as many bytes that may be an authority (RFC 9113, section 6.2).
//!
//! Both ends keep a table of fields, which are counted from the newest and dropped when their letters are too many (RFC 7541, sections 2.3 and 4).
//! What is put in has no more letters than what it replaces, so our table has all that the client's has.
//!
//! Three are not helped: an empty value, one that takes its name from that table, and one with many bytes beyond ASCII in Huffman's code, which
//! has fewer letters than any authority of its length: that connection ends when its table has filled.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::listener::Socket;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADER: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// `:authority` in HPACK's static table.
const AUTHORITY: u64 = 1;
/// Integers in header blocks are never longer.
const MOST_CONTINUED: u32 = 5;

/// The name, for clients that do not take it from there: spelt out, and in Huffman's code.
const NAME: &[u8] = b":authority";
const CODED_NAME: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
/// The letters whose codes have one bit, two, and so on, in the order of these (RFC 7541, appendix B). No authority has any of the others.
const LETTERS: [&str; 13] = [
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

/// Where in the stream of bytes we are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    /// In the preface; so many bytes of it have come.
    Preface(usize),
    /// In a frame's header.
    Header(usize),
    /// In a frame of no interest: so many bytes are left.
    Skip(u32),
    /// Before the length of the padding of a header block.
    Padding,
    /// In what precedes a header block: so many bytes are left of it.
    Priority(u32),
    /// In a header block.
    Block,
    /// It is no HTTP/2, or not understood: nothing is changed any more.
    Off,
}

/// Where in a header block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Start,
    /// In an integer that began with its prefix full; what it is for, what it comes to so far, and how many bytes it has.
    Number(For, u64, u32),
    /// Before the length of a string.
    Length(Text),
    /// In a string.
    Text(Text, Span),
}

/// Of a string's bytes so many have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    length: usize,
    seen: usize,
    /// They are in Huffman's code.
    coded: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum For {
    /// A field that is in a table, or a table's size.
    Nothing,
    /// The index of a field's name.
    Name,
    /// The length of a string, and whether that is in Huffman's code.
    String(Text, bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Text {
    /// Whether it is `:authority`, as far as it has come.
    Name {
        authority: bool,
    },
    Value {
        authority: bool,
    },
}

/// Follows one direction of a connection.
struct Mender {
    at: At,
    header: [u8; HEADER],
    /// Bytes of the frame's header block that are left, and of the padding behind it.
    block: u32,
    padding: u32,
    field: Field,
}

impl Mender {
    fn new() -> Self {
        Self { at: At::Preface(0), header: [0; HEADER], block: 0, padding: 0, field: Field::Start }
    }

    /// Looks at what has come, and changes what is to be changed.
    fn pass(&mut self, bytes: &mut [u8]) {
        let mut n = 0;
        while n < bytes.len() {
            match self.at {
                At::Off => return,
                At::Preface(seen) => {
                    let next = if PREFACE.get(seen) != Some(&bytes[n]) { At::Off } else { At::Preface(seen + 1) };
                    self.at = if next == At::Preface(PREFACE.len()) { At::Header(0) } else { next };
                    n += 1;
                }
                At::Header(seen) => {
                    if let Some(slot) = self.header.get_mut(seen) {
                        *slot = bytes[n];
                    }
                    self.at = if seen + 1 == HEADER { self.frame() } else { At::Header(seen + 1) };
                    n += 1;
                }
                At::Skip(left) => {
                    let step = (bytes.len() - n).min(usize::try_from(left).unwrap_or(usize::MAX));
                    n += step;
                    self.at = skip(left - u32::try_from(step).unwrap_or(left));
                }
                At::Padding => {
                    self.padding = u32::from(bytes[n]);
                    let priority = if self.header[4] & PRIORITY != 0 { 5 } else { 0 };
                    self.at = self.before(self.block.checked_sub(1 + self.padding), priority);
                    n += 1;
                }
                At::Priority(left) => {
                    self.at = if left == 1 { self.inside() } else { At::Priority(left - 1) };
                    n += 1;
                }
                At::Block => {
                    let length = (bytes.len() - n).min(usize::try_from(self.block).unwrap_or(usize::MAX));
                    if !self.fields(&mut bytes[n..n + length]) {
                        self.at = At::Off;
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

    /// What follows the frame's header.
    fn frame(&mut self) -> At {
        let [high, middle, low, kind, flags, ..] = self.header;
        let length = u32::from_be_bytes([0, high, middle, low]);
        self.block = length;
        match kind {
            HEADERS if flags & PADDED != 0 => At::Padding,
            HEADERS => self.before(Some(length), if flags & PRIORITY != 0 { 5 } else { 0 }),
            CONTINUATION => self.inside(),
            _ => skip(length),
        }
    }

    fn before(&mut self, left: Option<u32>, priority: u32) -> At {
        let Some(block) = left.and_then(|left| left.checked_sub(priority)) else { return At::Off };
        self.block = block;
        if priority > 0 { At::Priority(priority) } else { self.inside() }
    }

    fn inside(&mut self) -> At {
        if self.block == 0 { skip(std::mem::take(&mut self.padding)) } else { At::Block }
    }

    /// Reads on in a header block; false when it makes no sense.
    fn fields(&mut self, block: &mut [u8]) -> bool {
        let mut n = 0;
        while n < block.len() {
            let byte = block[n];
            self.field = match self.field {
                Field::Start => {
                    n += 1;
                    match byte {
                        0x80.. => number(byte, 7, For::Nothing),
                        0x40.. => number(byte, 6, For::Name),
                        0x20.. => number(byte, 5, For::Nothing),
                        _ => number(byte, 4, For::Name),
                    }
                }
                Field::Number(_, _, MOST_CONTINUED..) => return false,
                Field::Number(what, sum, count) => {
                    n += 1;
                    let sum = sum + (u64::from(byte & 0x7f) << (7 * count));
                    if byte & 0x80 != 0 { Field::Number(what, sum, count + 1) } else { known(what, sum) }
                }
                Field::Length(text) => {
                    n += 1;
                    number(byte, 7, For::String(text, byte & 0x80 != 0))
                }
                Field::Text(text, span) => {
                    let step = (block.len() - n).min(span.length - span.seen);
                    let text = look(text, span, &mut block[n..n + step]);
                    n += step;
                    let seen = span.seen + step;
                    if seen < span.length { Field::Text(text, Span { seen, ..span }) } else { behind(text) }
                }
            };
        }
        true
    }
}

fn skip(left: u32) -> At {
    if left == 0 { At::Header(0) } else { At::Skip(left) }
}

fn number(byte: u8, bits: u32, what: For) -> Field {
    let full = (1 << bits) - 1;
    let value = u64::from(byte) & full;
    if value == full { Field::Number(what, value, 0) } else { known(what, value) }
}

fn known(what: For, number: u64) -> Field {
    match what {
        For::Nothing => Field::Start,
        For::Name if number == 0 => Field::Length(Text::Name { authority: true }),
        For::Name => Field::Length(Text::Value { authority: number == AUTHORITY }),
        For::String(Text::Name { .. }, _) if number == 0 => Field::Length(Text::Value { authority: false }),
        For::String(..) if number == 0 => Field::Start,
        For::String(text, coded) => Field::Text(text, Span { length: usize::try_from(number).unwrap_or(usize::MAX), seen: 0, coded }),
    }
}

/// What comes after a string.
fn behind(text: Text) -> Field {
    match text {
        Text::Name { authority } => Field::Length(Text::Value { authority }),
        Text::Value { .. } => Field::Start,
    }
}

/// Looks at the next part of a string. An authority that the network has cut in two cannot be judged, and is overwritten: only a page that wants to
/// be taken for this server's own would miss it.
fn look(text: Text, span: Span, part: &mut [u8]) -> Text {
    match text {
        Text::Name { authority: true } => {
            let name = if span.coded { CODED_NAME } else { NAME };
            return Text::Name { authority: span.length == name.len() && name[span.seen..].starts_with(part) };
        }
        Text::Value { authority: true } if part.len() < span.length || !is_authority(part, span.coded) => {
            part.iter_mut().zip(span.seen..).for_each(|(byte, at)| *byte = filler(span, at));
        }
        _ => {}
    }
    text
}

/// A byte of what is no host's name. In code that is `~+` again and again, two letters in three bytes, and `&` in each that is left.
fn filler(span: Span, at: usize) -> u8 {
    match span.coded {
        false => b'~',
        true if at < span.length - span.length % 3 => [0xff, 0xef, 0xfb][at % 3],
        true => 0xf8,
    }
}

fn is_authority(value: &[u8], coded: bool) -> bool {
    let is_one = |letters: &[u8]| Authority::try_from(letters).is_ok();
    if coded { decoded(value).is_some_and(|letters| is_one(&letters)) } else { is_one(value) }
}

/// None with a letter that is not among [`LETTERS`]. The codes of one length follow each other, behind all that begin with a shorter one.
fn decoded(value: &[u8]) -> Option<Vec<u8>> {
    let (mut letters, mut lengths, mut place) = (Vec::new(), LETTERS.iter(), 0);
    for bit in value.iter().flat_map(|byte| (0..8).rev().map(move |bit| usize::from(byte >> bit & 1))) {
        let these = lengths.next()?.as_bytes();
        place = 2 * place + bit;
        match these.get(place) {
            Some(letter) => {
                letters.push(*letter);
                (lengths, place) = (LETTERS.iter(), 0);
            }
            None => place -= these.len(),
        }
    }
    // What is left is padding, which has less than a byte.
    (LETTERS.len() - lengths.len() < 8).then_some(letters)
}

/// A connection whose incoming bytes are looked at.
pub(crate) struct Mended<S> {
    stream: S,
    mender: Mender,
}

impl<S> Mended<S> {
    /// Before the first byte has come.
    pub fn new(stream: S) -> Self {
        Self { stream, mender: Mender::new() }
    }
}

impl<S: Socket> Socket for Mended<S> {
    fn is_left(&self) -> bool {
        self.stream.is_left()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Mended<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let polled = Pin::new(&mut this.stream).poll_read(context, buffer);
        if let Some(fresh) = buffer.filled_mut().get_mut(before..) {
            this.mender.pass(fresh);
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Mended<S> {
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

    /// `:method` and `:scheme` from the table, `:path` spelt out, and a field as it is given.
    fn block(field: &[u8]) -> Vec<u8> {
        [&[0x83, 0x86, 0x44, 0x02][..], b"/a", field].concat()
    }

    fn spelt(text: &str) -> Vec<u8> {
        [&[text.len() as u8], text.as_bytes()].concat()
    }

    /// A text in the code of RFC 7541, appendix B.
    fn coded(text: &str) -> Vec<u8> {
        let table = "h100111 t01001 p101011 :1011100 /011000 %010101 200010 F1100001 X11111100 w1111000 .010111 a00011 u101101 o00111 r101100 \
            i00110 y1111010 #111111111010 =100000 [1111111111011 ]1111111111100 ~1111111111101 +11111111011 &11111000 ^11111111111100";
        let code = |letter| table.split(' ').find_map(|entry| entry.strip_prefix(letter)).unwrap();
        let bits: String = text.chars().map(code).chain(["1111111"]).collect();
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

    fn passed(bytes: &[u8], step: usize) -> Vec<u8> {
        let (mut mender, mut bytes) = (Mender::new(), bytes.to_vec());
        bytes.chunks_mut(step).for_each(|chunk| mender.pass(chunk));
        bytes
    }

    #[test]
    fn what_is_no_authority_becomes_one_of_as_many_bytes_however_it_is_named_and_cut() {
        let named = |name: Vec<u8>| [vec![0x40], name].concat();
        for (from, to, stays) in [
            (spelt("http://127.0.0.1:2379"), spelt("~~~~~~~~~~~~~~~~~~~~~"), false),
            (spelt("tmp%2Fs"), spelt("~~~~~~~"), false),
            (spelt("a:1,b:2"), spelt("~~~~~~~"), false),
            (coded("http://h:22"), coded("~+~+&&"), false),
            (coded("/X/t%2Fp/"), coded("~+~+&"), false),
            (coded("#i=[h:2]"), coded("~+~+~+"), false),
            (coded("ha^"), coded("~+&"), false),
            (spelt("127.0.0.1:2379"), spelt("~~~~~~~~~~~~~~"), true),
            (coded("[::2]:22"), coded("~+~+&&"), true),
            (coded("www.Xy"), coded("~+~+"), true),
            (spelt(""), spelt(""), true),
        ] {
            for name in [vec![0x41], vec![0x01], named(spelt(":authority")), named(coded(":authority"))] {
                let sent = stream(&name, &from);
                assert_eq!(passed(&sent, usize::MAX), stream(&name, if stays { &from } else { &to }), "{name:x?} {from:x?}");
                assert_eq!(passed(&sent, 1), stream(&name, &to), "{name:x?} {from:x?}");
            }
            for name in [vec![0x44], named(spelt(":authoritx")), named(spelt(":author")), named(coded(":authorith")), named(spelt(""))] {
                assert_eq!(passed(&stream(&name, &from), 3), stream(&name, &from), "{name:x?}");
            }
            assert!(to.len() == 1 || is_authority(&to[1..], to[0] & 0x80 != 0));
        }
    }

    #[test]
    fn what_is_not_understood_stays_as_it_is() {
        let http1 = b"GET /health HTTP/1.1\r\nhost: http://x\r\n\r\n";
        assert_eq!(passed(http1, usize::MAX), http1);
        // Integers without an end.
        let endless = [PREFACE, &frame(1, 0, &[0xff; 400])].concat();
        assert_eq!(passed(&endless, 7), endless);
    }

    #[test]
    fn the_codes_are_those_of_the_table() {
        // RFC 7541, C.4.1 begins "www.": the same table, looked at from the other side.
        assert_eq!(coded("www.")[1..4], [0xf1, 0xe3, 0xc2]);
        let whole = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decoded(&whole).unwrap(), b"www.example.com");
    }

    proptest::proptest! {
        /// Frames of few kinds with anything in them, cut anywhere. A byte that names `:authority` is among them only in frames of data.
        #[test]
        fn nothing_but_an_authority_is_ever_changed(
            frames in vec((select(&[0, HEADERS, CONTINUATION][..]), any::<u8>(), vec(any::<u8>(), 0..40)), 0..8),
            rest in vec(any::<u8>(), 0..40),
            step in 1..200_usize,
        ) {
            let other = |bytes: &[u8]| bytes.iter().copied().filter(|byte| ![0x01, 0x11, 0x41].contains(byte)).collect::<Vec<_>>();
            let frames = frames.into_iter().flat_map(|(kind, flags, bytes)| frame(kind, flags, &if kind == 0 { bytes } else { other(&bytes) }));
            let bytes: Vec<u8> = PREFACE.iter().copied().chain(frames).chain(other(&rest)).collect();
            assert_eq!(passed(&bytes, step), bytes);
        }
    }
}
