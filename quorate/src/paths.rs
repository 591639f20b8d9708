//! The rules for paths, which the builder, the configuration file and the command line share.

use crate::options::OptionError;
use std::path::{Path, PathBuf};

/// Refuses a `path` that is empty, or that only a shell would expand. `name` says what it is for.
pub(crate) fn check(name: &str, path: &Path) -> Result<(), String> {
    let text = path.to_string_lossy();
    if text.is_empty() {
        return Err(format!("{name} is empty: write a path, or leave the setting out"));
    }
    let Some(sign @ ('~' | '$')) = text.chars().next() else { return Ok(()) };
    let below_home = ["~/", "$HOME/", "${HOME}/"].iter().find_map(|it| text.strip_prefix(it));
    let advice = match std::env::home_dir().zip(below_home) {
        Some((home, rest)) => format!("did you mean {:?}?", home.join(rest)),
        None => "write the full path.".into(),
    };
    Err(format!(
        "{name} is {text:?}, but only a shell expands `{sign}`: {advice} If the name really starts \
         with `{sign}`, write \"./{text}\""
    ))
}

/// Like [`check`], for the path that the builder's method `option` was given.
pub(crate) fn check_option(option: &'static str, path: &Path) -> Result<(), OptionError> {
    check(option, path).map_err(|message| OptionError::new(option, message))
}

/// Resolves `path` against the working directory. An invalid path stays as it is, so that it is
/// reported when it is used.
pub(crate) fn absolute(path: PathBuf) -> PathBuf {
    check("", &path).ok().and_then(|()| std::path::absolute(&path).ok()).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use crate::Replica;

    #[test]
    fn builder_refuses_shell_paths() {
        let log = |path| Replica::builder(1).directory(path).log_options();
        for path in ["~", "~/data", "$HOME/data"] {
            assert!(log(path).unwrap_err().to_string().contains("only a shell expands"), "{path}");
        }
        assert!(log("").unwrap_err().to_string().contains("needs a directory"));
        assert!(log("./~/data").unwrap().directory.is_absolute());
    }
}
