//! The `notify-keyspace-events` setting.

/// The setting's letters in the order that Redis prints them: first the event classes, then the two
/// channel kinds. Quorate has no events of class `e` (eviction) or `d` (modules).
const LETTERS: &[u8] = b"g$lshzxetdKE";
const CLASSES: usize = 10;

/// Which keyspace notifications are sent. A set bit means that a letter is disabled, so the default
/// value sends everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notifications(pub(super) u16);

impl Notifications {
    /// Parses the setting. Returns `None` if it contains an unsupported letter.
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

    /// Returns whether to publish an event on the keyspace channel and on the keyevent channel.
    pub(super) fn channels(self, event: &str) -> [bool; 2] {
        // Most event names start with their class letter, like `hset` and `zadd`. The exceptions
        // are matched first. Streams use the class `t`, because `x` means expiry.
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
        b"KE".map(|channel| self.has(class) && self.has(channel))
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
