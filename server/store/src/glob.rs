//! Redis glob patterns (`KEYS`, `SCAN MATCH`, `CONFIG GET`): `*`, `?`, `[a-z]`, `[^a-z]`, and `\`
//! to escape.
//!
//! The matcher backtracks only to the latest `*`, which is sufficient for globs. Its time is
//! bounded by the length of the pattern times the length of the text; a recursive matcher can take
//! exponential time.

/// Whether the whole of `text` matches `pattern`.
pub fn matches(pattern: &[u8], text: &[u8], ignore_case: bool) -> bool {
    let mut steps = u64::MAX;
    matches_within(pattern, text, ignore_case, &mut steps)
}

/// Like [`matches()`], but with a step budget. `steps` is reduced by the number of pattern bytes
/// compared. If it reaches 0, the function returns `false` without having decided.
pub fn matches_within(pattern: &[u8], text: &[u8], ignore_case: bool, steps: &mut u64) -> bool {
    let mut p = 0;
    let mut t = 0;
    // The pattern offset just after the latest star, and the text offset where we last tried that
    // star.
    let mut retry: Option<(usize, usize)> = None;

    loop {
        if *steps == 0 {
            return false;
        }
        *steps -= 1;

        if p < pattern.len() && pattern[p] == b'*' {
            p += 1;
            if p == pattern.len() {
                return true;
            }
            retry = Some((p, t));
            continue;
        }
        if t == text.len() && p == pattern.len() {
            return true;
        }

        if t < text.len() && p < pattern.len() {
            let (hit, next) = match_one(pattern, p, text[t], ignore_case);
            *steps = steps.saturating_sub((next - p) as u64);
            if hit {
                p = next;
                t += 1;
                continue;
            }
        }

        // Let the latest star match one byte more.
        match retry {
            Some((star, from)) if from < text.len() => {
                retry = Some((star, from + 1));
                p = star;
                t = from + 1;
            }
            _ => return false,
        }
    }
}

/// Matches one byte against the pattern element at `p`. Also returns the offset just past that
/// element.
fn match_one(pattern: &[u8], p: usize, byte: u8, ignore_case: bool) -> (bool, usize) {
    let fold = |b: u8| if ignore_case { b.to_ascii_lowercase() } else { b };
    match pattern[p] {
        b'?' => (true, p + 1),
        b'[' => match_class(pattern, p + 1, byte, ignore_case),
        b'\\' if p + 1 < pattern.len() => (fold(pattern[p + 1]) == fold(byte), p + 2),
        other => (fold(other) == fold(byte), p + 1),
    }
}

/// Matches a character class, where `p` is the offset just after the `[`. An unclosed class extends
/// to the end of the pattern.
fn match_class(pattern: &[u8], mut p: usize, byte: u8, ignore_case: bool) -> (bool, usize) {
    let fold = |b: u8| if ignore_case { b.to_ascii_lowercase() } else { b };
    let negated = pattern.get(p) == Some(&b'^');
    if negated {
        p += 1;
    }

    let mut hit = false;
    while p < pattern.len() && pattern[p] != b']' {
        if pattern[p] == b'\\' && p + 1 < pattern.len() {
            p += 1;
            hit |= pattern[p] == byte;
            p += 1;
        } else if p + 2 < pattern.len() && pattern[p + 1] == b'-' {
            let a = fold(pattern[p]);
            let b = fold(pattern[p + 2]);
            hit |= (a.min(b)..=a.max(b)).contains(&fold(byte));
            p += 3;
        } else {
            hit |= fold(pattern[p]) == fold(byte);
            p += 1;
        }
    }

    (hit != negated, (p + 1).min(pattern.len()))
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[track_caller]
    fn check(pattern: &str, text: &str, expected: bool) {
        assert_eq!(
            matches(pattern.as_bytes(), text.as_bytes(), false),
            expected,
            "{pattern} on {text}"
        );
    }

    #[test]
    fn patterns_match_as_in_redis() {
        check("*", "", true);
        check("", "", true);
        check("", "a", false);
        check("h?llo", "hallo", true);
        check("h?llo", "hllo", false);
        check("h*llo", "heeeello", true);
        check("h[ae]llo", "hello", true);
        check("h[ae]llo", "hillo", false);
        check("h[^e]llo", "hello", false);
        check("h[a-b]llo", "hbllo", true);
        check("h[b-a]llo", "hallo", true);
        check("h\\*llo", "h*llo", true);
        check("h\\*llo", "hallo", false);
        check("a*b*c", "a-b-b-c", true);
        check("a*b*c", "a-b-b-d", false);
        check("[abc", "c", true);
        check("trailing\\", "trailing\\", true);
        assert!(matches(b"SAVE", b"save", true));
    }

    #[test]
    fn pattern_with_many_stars_takes_polynomial_time() {
        let pattern = "a*".repeat(200) + "b";
        let text = "a".repeat(2_000);
        assert!(!matches(pattern.as_bytes(), text.as_bytes(), false));
    }
}
