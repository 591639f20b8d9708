//! Holds the paths on the command line to the rules of the configuration file.

use crate::arguments::Cli;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, Command, CommandFactory, FromArgMatches, Subcommand};
use quorate::config::resolve_path;
use std::any::TypeId;
use std::path::{Path, PathBuf};

impl<C: Subcommand> Cli<C> {
    /// Parses the command line, or exits. This also refuses a path that the shell has not expanded,
    /// as in `--dir=~/data`.
    #[must_use]
    pub fn parse_with_paths() -> Self {
        let mut matches = checking_paths(Self::command()).get_matches();
        Self::from_arg_matches_mut(&mut matches).unwrap_or_else(|error| error.exit())
    }
}

fn checking_paths(command: Command) -> Command {
    let check =
        |path: PathBuf| resolve_path("the path", Path::new("."), &mut path.clone()).map(|()| path);
    let checking = |argument: Arg| {
        if argument.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
            return argument;
        }
        argument.value_parser(PathBufValueParser::new().try_map(check))
    };
    command.mut_args(checking).mut_subcommands(checking_paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Cli = super::Cli<crate::arguments::Command>;

    #[test]
    fn shell_paths_are_refused() {
        let parse =
            |line: &str| checking_paths(Cli::command()).try_get_matches_from(line.split(' '));
        for line in [
            "quorate setup --dir=~/x localhost",
            "quorate log verify $HOME/x",
            "quorate config check ~/x",
            "quorate recover --config=~/x",
        ] {
            assert!(parse(line).unwrap_err().to_string().contains("only a shell"), "{line}");
            Cli::from_arg_matches(&parse(&line.replace(['~', '$'], "./~")).unwrap()).unwrap();
        }
    }
}
