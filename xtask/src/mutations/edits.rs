//! Applies text edits to source files. Matching ignores line breaks, and several edits can target
//! the same place.

use std::ops::Range;

/// Text to insert before and after a part of the source.
#[derive(Debug)]
pub(super) struct Change {
    part: Range<usize>,
    before: String,
    after: String,
    /// The text found around the part. It determines the order of insertions at one place.
    found: Range<usize>,
}

impl Change {
    /// The change that replaces the only occurrence of `find` in `source`.
    pub(super) fn of(source: &str, find: &str, replace: &str) -> Result<Self, &'static str> {
        let there = tokens(source);
        let new = tokens(replace);
        let source_words = words(source, &there);
        let old_words = words(find, &tokens(find));
        let new_words = words(replace, &new);
        if old_words.is_empty() {
            return Err("`find` is empty");
        }

        let mut places = positions(&source_words, &old_words);
        let at =
            places.next().ok_or("the `find` text was not found; update it to match the source")?;
        if places.next().is_some() {
            return Err(
                "the `find` text occurs more than once; include more of the surrounding text",
            );
        }
        let there = &there[at..at + old_words.len()];
        let found = there[0].start..there[there.len() - 1].end;

        // Keep the common beginning and end, and the rest of the old text within the new one.
        let both = old_words.len().min(new_words.len());
        let head = (0..both).take_while(|index| old_words[*index] == new_words[*index]).count();
        let from_end = |words: &[&str], index: usize| words[words.len() - 1 - index].to_owned();
        let is_same = |index: &usize| from_end(&old_words, *index) == from_end(&new_words, *index);
        let tail = (0..both - head).take_while(is_same).count();
        let rest = &old_words[head..old_words.len() - tail];
        let begin = head.checked_sub(1).map_or(0, |last| new[last].end);
        let end = new.get(new.len() - tail).map_or(replace.len(), |next| next.start);
        if rest.is_empty() {
            let inserted = replace[begin..end].to_owned();
            return Ok(match head.checked_sub(1) {
                Some(last) => {
                    let part = there[last].end..there[last].end;
                    Self { part, before: String::new(), after: inserted, found }
                }
                None => {
                    let part = found.start..found.start;
                    Self { part, before: inserted, after: String::new(), found }
                }
            });
        }
        let kept = positions(&new_words[head..new_words.len() - tail], rest).last();
        let kept = head
            + kept.ok_or(
                "a replacement can only add to the `find` text, in at most two places; split the \
             edit",
            )?;
        let part = there[head].start..there[old_words.len() - tail - 1].end;
        let before = replace[begin..new[kept].start].to_owned();
        let after = replace[new[kept + rest.len() - 1].end..end].to_owned();
        Ok(Self { part, before, after, found })
    }
}

fn words<'a>(text: &'a str, places: &[Range<usize>]) -> Vec<&'a str> {
    places.iter().map(|place| &text[place.clone()]).collect()
}

/// Positions at which `part` occurs in `whole`.
fn positions<'a>(whole: &'a [&str], part: &'a [&str]) -> impl Iterator<Item = usize> + 'a {
    let windows = whole.windows(part.len()).enumerate();
    windows.filter(move |(_, window)| *window == part).map(|(place, _)| place)
}

/// Applies all changes.
pub(super) fn apply(source: &str, changes: &[Change]) -> String {
    // At one place, closing text comes first, innermost first, and then opening text.
    let mut inserted = Vec::new();
    for (index, Change { part, before, after, found }) in changes.iter().enumerate() {
        inserted.push(((part.start, 1, usize::MAX - found.end, index), before));
        inserted.push(((part.end, 0, usize::MAX - found.start, usize::MAX - index), after));
    }
    inserted.sort();
    let mut text = String::with_capacity(source.len() * 2);
    let mut done = 0;
    for ((at, ..), piece) in inserted {
        text.push_str(&source[done..at]);
        text.push_str(piece);
        done = at;
    }
    text.push_str(&source[done..]);
    text
}

/// Positions of the tokens of a Rust text, without comments, and without a comma before a closing
/// bracket, which depends on line breaks.
fn tokens(text: &str) -> Vec<Range<usize>> {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii();
    let bytes = text.as_bytes();
    let mut found: Vec<Range<usize>> = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let start = at;
        if text[at..].starts_with("//") {
            at += text[at..].find('\n').unwrap_or(text.len() - at);
            continue;
        }
        at += 1;
        if is_word(bytes[start]) {
            at += bytes[at..].iter().take_while(|byte| is_word(**byte)).count();
        } else if bytes[start].is_ascii_whitespace() {
            continue;
        } else if b")]}".contains(&bytes[start])
            && found.last().is_some_and(|last| &text[last.clone()] == ",")
        {
            found.pop();
        }
        found.push(start..at);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The changed text, with single spaces.
    fn change(source: &str, edits: &[(&str, &str)]) -> String {
        let changes = edits.iter().map(|(find, replace)| Change::of(source, find, replace));
        let text = apply(source, &changes.collect::<Result<Vec<_>, _>>().unwrap());
        text.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn line_breaks_comments_and_trailing_commas_do_not_matter() {
        let source = "f(\n    a, // why\n    b,\n);";
        let changed = change(source, &[("f(a, b)", "f(a, b) + 1")]);
        assert_eq!(changed, "f(\n a, // why\n b,\n) + 1;");
    }

    #[test]
    fn a_text_is_found_once_and_as_whole_words() {
        let error = |find| Change::of("a < b; a < bc; d; d", find, "x").unwrap_err();
        assert!(error("a < c").contains("was not found"));
        assert!(error("d").contains("occurs more than once"));
        assert_eq!(change("a < b; a < bc", &[("a < b", "a < b && M")]), "a < b && M; a < bc");
    }

    #[test]
    fn mutations_of_one_place_compose_in_any_order() {
        let edits = [
            ("if a < b {", "if a < b && !M1 {"),
            ("a < b", "M2 || a < b"),
            ("let c = d;", "let c = if M3 { e } else { d };"),
            ("let c = d;", "let c = if M4 { f } else { d };"),
            ("let c = d;", "g();\nlet c = d;"),
        ];
        let source = "if a < b { let c = d; }";
        assert_eq!(
            change(source, &edits),
            "if M2 || a < b && !M1 { g();\nlet c = if M3 { e } else { if M4 { f } else { d } }; }"
        );
        let turned: Vec<_> = edits.into_iter().rev().collect();
        assert_eq!(
            change(source, &turned),
            "if M2 || a < b && !M1 { g();\nlet c = if M4 { f } else { if M3 { e } else { d } }; }"
        );
    }

    #[test]
    fn a_replacement_keeps_what_it_replaces() {
        let error = Change::of("a + b", "a + b", "a - b").unwrap_err();
        assert!(error.contains("can only add to the `find` text"));
    }
}
