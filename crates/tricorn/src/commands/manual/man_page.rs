//! One man page for all commands.

use anyhow::Result;
use clap::Command;
use clap_mangen::Man;

use super::commands;
use crate::version::VERSION;

/// Defines the apostrophe. clap_mangen writes it before every section.
const PREAMBLE: &str = ".ie \\n(.g .ds Aq \\(aq\n.el .ds Aq '\n";

pub fn render(root: &Command) -> Result<String> {
    let man = Man::new(root.clone()).title("TRICORN").source(format!("Tricorn {VERSION}"));
    let mut page = Vec::new();
    for section in [Man::render_title, Man::render_name_section, Man::render_synopsis_section] {
        section(&man, &mut page)?;
    }
    let mut page = String::from_utf8(page)? + ".SH DESCRIPTION\n" + &examples(&man)?;
    for (name, command) in commands("tricorn", root) {
        let man = Man::new(command.clone().disable_help_flag(true));
        let mut text = Vec::new();
        man.render_description_section(&mut text)?;
        man.render_options_section(&mut text)?;
        // clap_mangen writes a page for each command. Here its sections become the subsections of one.
        let text = String::from_utf8(text)?.replace(".SH DESCRIPTION\n", "").replace(".SH ", ".SS ");
        page += &format!(".SH \"{}\"\n{text}{}", name.to_uppercase(), examples(&man)?);
    }
    Ok(format!("{PREAMBLE}{}", page.replace(PREAMBLE, "")))
}

/// The text after a command's flags, with its lines kept as they are.
fn examples(man: &Man) -> Result<String> {
    let mut text = Vec::new();
    man.render_extra_section(&mut text)?;
    Ok(String::from_utf8(text)?.replace(".SH EXTRA\n", ".PP\n.nf\n") + ".fi\n")
}
