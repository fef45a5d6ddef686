//! Names the invisible characters that text picks up from web pages, chats and word processors.

/// A remark for an error about `text`, if that has an invisible character outside its comments. It begins with `; `, or is empty.
/// `first_line` is the number of the text's first line in its file.
pub fn invisible_character_remark(text: &str, first_line: usize) -> String {
    for (line, number) in super::documents::lines(text).zip(first_line..) {
        if line.trim_start_matches([' ', '\t']).starts_with('#') {
            continue;
        }
        if let Some((character, name)) = line.chars().find_map(|one| Some((one, name_of(one)?))) {
            return format!("; line {number} contains U+{:04X} ({name})", u32::from(character));
        }
    }
    String::new()
}

fn name_of(character: char) -> Option<&'static str> {
    Some(match character {
        ' ' | '\t' | '\n' | '\r' => return None,
        '\u{a0}' | '\u{202f}' => "no-break space",
        '\u{ad}' => "soft hyphen",
        '\u{200b}' => "zero-width space",
        '\u{200c}' | '\u{200d}' | '\u{2060}' => "zero-width joiner or non-joiner",
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => "text direction mark",
        '\u{feff}' => "byte order mark",
        '\u{85}' | '\u{2028}' | '\u{2029}' => "Unicode line separator",
        other if other.is_control() => "control character",
        other if other.is_whitespace() => "Unicode space",
        _ => return None,
    })
}
