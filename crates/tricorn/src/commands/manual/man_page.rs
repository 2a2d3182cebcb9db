//! One man page for all commands.

use anyhow::Result;
use clap::Command;
use clap_mangen::Man;

use super::commands;
use crate::version::VERSION;

pub fn render(root: &Command) -> Result<String> {
    let mut page = Vec::new();
    let man = Man::new(root.clone()).title("TRICORN").source(format!("Tricorn {VERSION}"));
    for section in [Man::render_title, Man::render_name_section, Man::render_synopsis_section, Man::render_extra_section] {
        section(&man, &mut page)?;
    }
    let mut page = String::from_utf8(page)?.replace(".SH EXTRA", ".SH DESCRIPTION");
    for (name, command) in commands("tricorn", root) {
        let man = Man::new(command.clone().disable_help_flag(true));
        let mut text = Vec::new();
        for section in [Man::render_description_section, Man::render_options_section, Man::render_extra_section] {
            section(&man, &mut text)?;
        }
        // clap_mangen writes a page for each command. Here its sections become the subsections of one.
        let text = String::from_utf8(text)?.replace(".SH DESCRIPTION\n", "").replace(".SH EXTRA\n", ".PP\n").replace(".SH ", ".SS ");
        page += &format!(".SH \"{}\"\n{text}", name.to_uppercase());
    }
    Ok(page)
}
