//! The setting `notify-keyspace-events`.

/// The letters of the setting, in the order in which Redis prints them: the classes of events, then
/// the two kinds of channels. No event has the class `e` (eviction) or `d` (modules).
const LETTERS: &[u8] = b"g$lshzxetdKE";
const CLASSES: usize = 10;

/// Which notifications about keys are sent. A bit is set for each letter that is left out, so the
/// default sends all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notifications(pub(super) u16);

impl Notifications {
    /// `None` for a letter that is not supported.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let selected = text.iter().try_fold(0u16, |bits, letter| match letter {
            b'A' => Some(bits | ((1 << CLASSES) - 1)),
            _ => Some(bits | 1 << LETTERS.iter().position(|known| known == letter)?),
        });
        Some(Self(!selected?))
    }

    fn has(self, letter: u8) -> bool {
        LETTERS.iter().position(|known| *known == letter).is_some_and(|at| self.0 >> at & 1 == 0)
    }

    /// Whether an event goes to the channel of its key, and whether to that of its name.
    pub(super) fn channels(self, event: &str) -> [bool; 2] {
        // The name of most events begins with the letter of their class, as `hset` and `zadd` do.
        // The exceptions come first. Streams have the class `t`, since `x` stands for expiry.
        let class = match event {
            "append" | "incrby" | "incrbyfloat" | "set" | "setbit" | "setrange" => b'$',
            "expired" => b'x',
            "rpop" | "rpush" | "sortstore" => b'l',
            _ => match event.as_bytes().first() {
                Some(b'x') => b't',
                Some(letter @ (b'h' | b'l' | b's' | b'z')) => *letter,
                _ => b'g',
            },
        };
        [b'K', b'E'].map(|channel| self.has(class) && self.has(channel))
    }
}

impl std::fmt::Display for Notifications {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let letters: Vec<u8> = LETTERS.iter().copied().filter(|letter| self.has(*letter)).collect();
        match letters.strip_prefix(&LETTERS[..CLASSES]) {
            Some(channels) => write!(f, "A{}", channels.escape_ascii()),
            None => write!(f, "{}", letters.escape_ascii()),
        }
    }
}
