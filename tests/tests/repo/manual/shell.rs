//! Finds the `heddle` commands in a line of shell code and splits them into words. Variables are not expanded.

use std::iter::Peekable;
use std::str::Chars;

/// The words that may precede a program: prompts, shell keywords, wrappers, and the keys of CI files.
const PREFIXES: &str =
    "$ ! { - if then else do while until sudo env exec time nohup watch xargs run: script:";

/// One command of a pipeline or list, without its redirections.
#[derive(Debug, Default)]
pub struct SimpleCommand {
    pub words: Vec<String>,
    /// A mistake in the shell syntax of the command.
    pub error: Option<&'static str>,
}

/// Returns the commands in `line` that run Heddle. The first word of each is `heddle`.
pub fn heddle_commands(line: &str) -> Vec<SimpleCommand> {
    let mut lexer = Lexer { input: line.chars().peekable(), commands: vec![] };
    lexer.read_list();
    let heddle_command = |command: SimpleCommand| {
        let arguments = &command.words[first_argument(&command.words)?..];
        Some(SimpleCommand { words: [&["heddle".to_string()][..], arguments].concat(), error: command.error })
    };
    lexer.commands.into_iter().filter_map(heddle_command).collect()
}

/// Returns the index of Heddle's first argument, or `None` if the command runs another program.
fn first_argument(words: &[String]) -> Option<usize> {
    let is_heddle = |word: &str| word == "heddle" || word.ends_with("/heddle");
    let is_prefix = |word: &str| PREFIXES.split(' ').any(|prefix| prefix == word) || word.contains('=');
    let start = words.iter().position(|word| !is_prefix(word))?;
    let words: Vec<&str> = words[start..].iter().map(String::as_str).collect();
    let after_dashes = words.iter().position(|word| *word == "--").map(|index| index + 1);
    let offset = match words[..] {
        [program, ..] if is_heddle(program) => 1,
        ["git", "bisect", "run", program, ..] if is_heddle(program) => 4,
        ["timeout", _, program, ..] if is_heddle(program) => 3,
        ["cargo", "run", ..] if !words.iter().any(|word| ["-p", "--bin", "--example"].contains(word)) => {
            after_dashes?
        }
        // For example, `kubectl exec POD -- heddle get nodes`.
        _ => after_dashes.filter(|index| words.get(*index).is_some_and(|word| is_heddle(word)))? + 1,
    };
    Some(start + offset)
}

struct Lexer<'a> {
    input: Peekable<Chars<'a>>,
    commands: Vec<SimpleCommand>,
}

impl Lexer<'_> {
    /// Reads commands up to the end of the line, a comment or a closing parenthesis.
    fn read_list(&mut self) {
        let mut command = SimpleCommand::default();
        loop {
            self.skip_spaces();
            match self.input.peek() {
                None | Some('#' | ')') => break,
                Some('|' | '&' | ';' | '(') => {
                    self.commands.push(std::mem::take(&mut command));
                    if self.input.next() == Some('(') {
                        self.read_list();
                    }
                }
                Some('<' | '>') => self.read_redirection(&mut command),
                Some(_) => {
                    let word = self.read_word(&mut command);
                    let is_redirected = matches!(self.input.peek(), Some('<' | '>'));
                    match word.as_str() {
                        "0" | "1" | "2" if is_redirected => {}
                        _ if is_redirected => command.error = Some("quote a selector that contains < or >"),
                        _ => command.words.push(word),
                    }
                }
            }
        }
        self.input.next_if_eq(&')');
        self.commands.push(command);
    }

    /// Skips a redirection and its target. A placeholder such as `<name>` becomes the word `NAME`.
    fn read_redirection(&mut self, command: &mut SimpleCommand) {
        while self.input.next_if(|next| "<>&".contains(*next)).is_some() {}
        self.skip_spaces();
        let target = self.read_word(command);
        if self.input.next_if_eq(&'>').is_some() {
            command.words.push(target.to_uppercase());
        }
    }

    /// Reads one word and removes its quotes. A command substitution is read as a separate command and leaves `$`.
    fn read_word(&mut self, command: &mut SimpleCommand) -> String {
        let mut word = String::new();
        let mut quote = None;
        let is_delimiter = |next: char| next.is_whitespace() || "|&;()<>".contains(next);
        while let Some(next) = self.input.next_if(|next| quote.is_some() || !is_delimiter(*next)) {
            match (next, quote) {
                ('\'' | '"', None) => quote = Some(next),
                _ if quote == Some(next) => quote = None,
                ('\\', None | Some('"')) => word.extend(self.input.next()),
                ('$', None | Some('"')) if self.input.next_if_eq(&'(').is_some() => {
                    self.read_list();
                    word.push('$');
                }
                _ => word.push(next),
            }
        }
        if quote.is_some() {
            command.error = Some("a quote is not closed");
        }
        word
    }

    fn skip_spaces(&mut self) {
        while self.input.next_if(|next| next.is_whitespace()).is_some() {}
    }
}

#[test]
fn splits_shell_lines_into_heddle_commands() {
    for (line, expected) in [
        ("heddle get -l 'a<1, b' \"c d\" e\\ f # heddle x", "heddle,get,-l,a<1, b,c d,e f"),
        ("heddle a > out 2>&1 && heddle b <in | jq . ; heddle c &", "heddle,a heddle,b heddle,c"),
        ("$ A=1 sudo target/release/heddle a $B <name>", "heddle,a,$B,NAME"),
        ("heddle a \"$(heddle b -o name)\" c", "heddle,b,-o,name heddle,a,$,c"),
        ("for n in 1 2; do (heddle a); done", "heddle,a"),
        ("cargo run --release -- demo", "heddle,demo"),
        ("git bisect run heddle a", "heddle,a"),
        ("kubectl exec pod -- heddle a", "heddle,a"),
        ("export HEDDLE_CLUSTER=/srv/heddle", ""),
        ("DIR=/srv/heddle ls -l", ""),
        ("heddle: an error; install -o heddle dir", ""),
    ] {
        let commands: Vec<String> =
            heddle_commands(line).iter().map(|command| command.words.join(",")).collect();
        assert_eq!(commands.join(" "), expected, "{line}");
    }
}
