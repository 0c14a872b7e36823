//! Where one answer ends and the next begins.
//!
//! The driver's parser buffers an answer until it is complete, without any limit. This module measures each answer by
//! following only the type markers and lengths of RESP2 and RESP3. If the parser might read the bytes differently, the
//! answer is treated as endless. An answer that the parser still buffers thus never counts as complete.

/// The maximum length of an answer, in bytes. It leaves ample room for the long answers of `inspect` and `resources`.
pub(super) const LONGEST: usize = 1024 * 1024;

/// The maximum size of a length field. An `i64` has at most 20 digits.
const MAX_DIGITS: usize = 24;

/// An answer is longer than [`LONGEST`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TooLong;

/// How much of the current answer has arrived.
#[derive(Debug)]
pub(super) struct Frames {
    /// The bytes received so far.
    length: usize,
    /// The number of values still missing, including the current one.
    lacking: usize,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The next byte is a type marker.
    Mark,
    Line(Line),
    /// This many bytes of a string, including its line break, are still to come.
    Text(usize),
    /// The input is not valid RESP. Reporting that is left to the parser.
    Astray,
}

#[derive(Debug)]
struct Line {
    mark: u8,
    digits: [u8; MAX_DIGITS],
    length: usize,
}

impl Frames {
    pub(super) fn new() -> Self {
        Self { length: 0, lacking: 1, state: State::Mark }
    }

    /// Consumes the next bytes of the stream.
    pub(super) fn follow(&mut self, mut bytes: &[u8]) -> Result<(), TooLong> {
        while let Some((&byte, after)) = bytes.split_first() {
            // Most values are integers that arrive in one piece.
            if matches!(self.state, State::Mark)
                && let Some(rest) = after_integer(bytes)
            {
                self.length += bytes.len() - rest.len();
                self.end(0);
                bytes = rest;
                continue;
            }
            bytes = match &mut self.state {
                State::Text(left) => {
                    let (taken, after) = bytes.split_at(bytes.len().min(*left));
                    *left -= taken.len();
                    self.length += taken.len();
                    if *left == 0 {
                        self.end(0);
                    }
                    after
                }
                State::Line(line) => {
                    let end = bytes.iter().position(|byte| *byte == b'\n');
                    let (part, after) = bytes.split_at(end.map_or(bytes.len(), |at| at + 1));
                    self.length += part.len();
                    if line.ends(part) {
                        let (mark, count) = (line.mark, line.count());
                        self.announced(mark, count);
                    }
                    after
                }
                State::Mark | State::Astray => {
                    self.length += 1;
                    self.begin(byte);
                    after
                }
            };
        }
        // One check per read is enough: the parser can exceed the limit by at most one read.
        if self.least() > LONGEST {
            return Err(TooLong);
        }
        Ok(())
    }

    /// A lower bound on the answer's length, from the sizes announced so far.
    fn least(&self) -> usize {
        let text = match self.state {
            State::Text(left) => left,
            _ => 0,
        };
        let more = text.saturating_add(self.lacking);
        self.length.saturating_add(more)
    }

    fn begin(&mut self, mark: u8) {
        self.state = match self.state {
            State::Mark if b"+-:_,#($!=*~>%|".contains(&mark) => State::Line(Line::new(mark)),
            _ => State::Astray,
        };
    }

    /// Handles the first line of a value. `count` is the size that the line announces.
    fn announced(&mut self, mark: u8, count: Option<i64>) {
        let size = count.map(usize::try_from);
        match (mark, size) {
            (b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(', _)
            | (b'$' | b'*' | b'~' | b'>', Some(Err(_))) => self.end(0),
            (b'$' | b'!' | b'=', Some(Ok(size))) => {
                self.state = State::Text(size.saturating_add(2))
            }
            (b'*' | b'~' | b'>', Some(Ok(size))) => self.end(size),
            (b'%', Some(Ok(size))) => self.end(size.saturating_mul(2)),
            // An attribute also includes the value that it describes.
            (b'|', Some(Ok(size))) => self.end(size.saturating_mul(2).saturating_add(1)),
            _ => self.state = State::Astray,
        }
    }

    /// Finishes a value, and expects `parts` nested values to follow.
    fn end(&mut self, parts: usize) {
        self.state = State::Mark;
        self.lacking = (self.lacking - 1).saturating_add(parts);
        if self.lacking == 0 {
            *self = Self::new();
        }
    }
}

impl Line {
    fn new(mark: u8) -> Self {
        Self { mark, digits: [0; MAX_DIGITS], length: 0 }
    }

    /// Appends `part`, and returns whether the line is complete. Only the last byte of `part` may be a line feed.
    fn ends(&mut self, part: &[u8]) -> bool {
        let Some((&byte, before)) = part.split_last() else {
            return false;
        };
        let last = MAX_DIGITS - 1;
        let earlier = self.length.checked_sub(1);
        let earlier = earlier.map(|at| self.digits[at.min(last)]);
        let before = before.last().copied().or(earlier);
        // Once the buffer is full, only the latest byte matters.
        for (digit, byte) in self.digits[..last].iter_mut().skip(self.length).zip(part) {
            *digit = *byte;
        }
        self.length += part.len();
        self.digits[(self.length - 1).min(last)] = byte;
        byte == b'\n' && before == Some(b'\r')
    }

    /// The number on this line, as the parser would read it.
    fn count(&self) -> Option<i64> {
        // A longer line was truncated, and no server sends such a length.
        let (_, digits) = self.digits.split_last()?;
        let digits = digits.get(..self.length.checked_sub(2)?)?;
        std::str::from_utf8(digits).ok()?.trim().parse().ok()
    }
}

/// The rest of `bytes`, if they start with a complete integer that has no sign.
fn after_integer(bytes: &[u8]) -> Option<&[u8]> {
    let line = bytes.strip_prefix(b":")?;
    let digits = line.iter().take_while(|byte| byte.is_ascii_digit()).count();
    line[digits..].strip_prefix(b"\r\n")
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many answers end in `bytes`, and whether a partial answer follows.
    fn read(bytes: &[u8]) -> (usize, bool) {
        let (mut frames, mut ended) = (Frames::new(), 0);
        for byte in bytes {
            frames.follow(&[*byte]).expect("not too long");
            ended += usize::from(frames.length == 0);
        }
        (ended, frames.length > 0)
    }

    #[test]
    fn an_answer_ends_where_its_last_value_does() {
        for whole in [
            "+OK\r\n",
            "+\r\n",
            "+a\rb\nc\r\r\n",
            "-ERR no\r\n",
            ":1\r\n",
            "_\r\n",
            "#t\r\n",
            ",1.5\r\n",
            "(12345678901234567890123456789012345678901234567890\r\n",
            "$0\r\n\r\n",
            "$5\r\nab\r\nc\r\n",
            "$-1\r\n",
            "$ +005 \r\nabcde\r\n",
            "!3\r\nERR\r\n",
            "=7\r\ntxt:abc\r\n",
            "*0\r\n",
            "*-1\r\n",
            "*2\r\n*1\r\n:1\r\n$1\r\na\r\n",
            "%1\r\n+a\r\n*1\r\n:1\r\n",
            "%0\r\n",
            "~2\r\n:1\r\n:2\r\n",
            "|1\r\n+a\r\n:1\r\n:2\r\n",
            ">2\r\n+message\r\n+x\r\n",
            ">0\r\n",
            ">-1\r\n",
        ] {
            let bytes = whole.as_bytes();
            assert_eq!(read(bytes), (1, false), "{whole:?}");
            assert_eq!(read(&bytes[..bytes.len() - 1]), (0, true), "{whole:?}");
            assert_eq!(read(&bytes.repeat(3)), (3, false), "{whole:?}");
        }
    }

    #[test]
    fn what_is_no_answer_never_ends() {
        for garbage in [
            "HTTP/1.1 400\r\n\r\n",
            "\r\n",
            "$x\r\n",
            "$\r\n",
            "*00000000000000000000000000000\r\n",
            "%-1\r\n",
            "!-1\r\n",
            "|-1\r\n:1\r\n",
        ] {
            let more = format!("{garbage}+OK\r\n:1\r\n");
            assert_eq!(read(more.as_bytes()), (0, true), "{garbage:?}");
        }
    }

    #[test]
    fn as_many_answers_as_one_likes_are_not_too_long() {
        let mut frames = Frames::new();
        let text = format!("${}\r\n{}\r\n", LONGEST / 2, "x".repeat(LONGEST / 2));
        let many = ["*3\r\n:1\r\n:2\r\n:3\r\n", &text].concat().repeat(8);
        for chunk in [many.len(), 8192, 7] {
            for part in many.as_bytes().chunks(chunk) {
                assert_eq!(frames.follow(part), Ok(()));
            }
        }
    }

    #[test]
    fn an_answer_without_end_is_too_long() {
        let taken = |start: &str, more: &str| {
            let mut frames = Frames::new();
            let mut result = frames.follow(start.as_bytes());
            let mut taken = start.len();
            while result.is_ok() {
                result = frames.follow(more.as_bytes());
                taken += more.len();
                assert!(taken <= LONGEST + more.len(), "{start:?} {more:?}");
            }
            taken
        };
        taken("+", "x");
        taken(":", "1");
        taken("garbage", "x");
        taken("*900\r\n", "$2000\r\n");
        taken("", "*1\r\n");
        taken("", "|0\r\n");
        // The announced size is enough; the data need not arrive.
        for start in ["$9000000000000\r\n", "*9000000000000\r\n", "%9223372036854775807\r\n"] {
            assert_eq!(taken(start, ""), start.len());
        }
    }
}
