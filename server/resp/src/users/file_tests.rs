//! Tests of users files as people and other servers save them.

use super::*;
use crate::commands::exists;

const CLEAN: &str = "# Our users\nuser app on >pässword ~app:* +@all -@dangerous\nuser old off\n";

/// The users in a file with these contents, or the error.
fn load(contents: impl AsRef<[u8]>) -> Result<UsersByName, String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, contents).expect("writable");
    Users::open(file.path(), exists).map(|it| it.read().clone()).map_err(|it| it.to_string())
}

#[test]
fn saved_forms_give_the_same_users() {
    let clean = load(CLEAN).expect("valid");
    assert!(clean["app"].passwords == [PasswordHash::from(Sha256::digest("pässword"))]);

    let marked = format!("\u{feff}{}", CLEAN.replace('\n', "\r\n"));
    let forms: [Vec<u8>; 9] = [
        marked.clone().into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        CLEAN.replace('\n', "\r").into(),
        CLEAN.replace('\n', " \n\n  ").into(),
        CLEAN.replace(' ', "\t").into(),
        CLEAN.replace(' ', "\u{a0}").into(),
        CLEAN.trim_end().into(),
        CLEAN.replace("user app on", "USER app ON").replace("+@all", "ALLCOMMANDS").into(),
    ];
    for form in forms {
        assert_eq!(load(&form).as_ref(), Ok(&clean), "{}", form.escape_ascii());
    }
}

#[test]
fn file_without_a_login_is_refused() {
    for text in ["", "# Our users\n", "user default off nopass +@all\n", "user app on +@all\n"] {
        assert!(load(text).is_err_and(|error| error.contains("lock everybody out")), "{text}");
    }
}

#[test]
fn other_encodings_are_named() {
    let without_mark: Vec<u8> = CLEAN.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for form in [&b"user app on >p\xe4ssword"[..], &without_mark] {
        assert!(load(form).is_err_and(|error| error.contains("not text in UTF-8")));
    }
}

#[test]
fn files_of_redis_and_valkey_load() {
    let clean = load(CLEAN).expect("valid");
    let hash = hex::encode(Sha256::digest("pässword"));
    for rules in [
        "sanitize-payload ~app:* resetchannels alldbs +@all -@dangerous",
        "skip-sanitize-payload %RW~app:* resetchannels +@all -@dangerous -@array -@json",
    ] {
        let old = "user old off sanitize-payload resetchannels alldbs -@all";
        assert_eq!(load(format!("user app on #{hash} {rules}\n{old}\n")).as_ref(), Ok(&clean));
    }
    load("user app on >a +@all -pfadd -client|pause -config|rewrite +json.get").expect("valid");
}

#[test]
fn errors_name_the_rule_but_no_password() {
    for (rule, shown) in [
        ("db=0,1", "rule 2 'db=…': a user cannot be restricted to some databases"),
        ("resetdbs", "rule 2 'resetdbs': a user cannot be restricted"),
        ("%R~app:*", "rule 2 '%R~…': read-only"),
        ("(~x +get)", "rule 2 '(…': selectors"),
        ("+select|0", "rule 2 '+select|0'"),
        ("-flushal", "rule 2 '-flushal'"),
        ("-config.set", "rule 2 '-config.set'"),
        ("#hunter2", "rule 2 '#…': a password hash"),
        ("hunter2", "rule 2: unknown"),
        ("\">hunter2\"", "rule 2: unknown"),
    ] {
        let error = load(format!("user app >hunter2 {rule}")).expect_err("invalid");
        assert!(error.contains(shown) && !error.contains("hunter2"), "{error}");
    }
}
