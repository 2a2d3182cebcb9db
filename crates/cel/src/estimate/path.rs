//! The paths from a variable to the data that expressions read, which lead to their sizes in the schema.
//!
//! cel-go extends a path with Go's `append`, so two extensions of one path can share their last segment, and the later one wins.
//! That changes the estimates of nested comprehensions. Paths here share their buffers in the same way.

use super::Estimate;
use crate::Schema;

/// The segment for the items of a list or the values of a map.
pub(crate) const ITEMS: &str = "@items";
pub(crate) const KEYS: &str = "@keys";

/// Where the sizes of the variables' data come from.
#[derive(Clone, Copy)]
pub(crate) enum Sizes<'e> {
    /// Every variable has this schema.
    Schema(Option<&'e Schema>),
    /// Gives the largest size at a path, which starts with the name of a variable.
    Fixed(fn(&[&str]) -> Option<u64>),
}

#[derive(Clone, Copy)]
pub(super) struct Path {
    buffer: usize,
    length: usize,
}

pub(super) struct Paths<'e> {
    sizes: Sizes<'e>,
    buffers: Vec<Vec<&'e str>>,
}

impl<'e> Paths<'e> {
    pub fn new(sizes: Sizes<'e>) -> Self {
        Paths { sizes, buffers: Vec::new() }
    }

    pub fn extend(&mut self, path: Option<Path>, segment: &'e str) -> Path {
        let Path { buffer, length } = match path {
            // Go doubles a slice that is full.
            Some(path) if !path.length.is_power_of_two() => path,
            _ => {
                let copy = path.map_or_else(Vec::new, |path| self.buffers[path.buffer][..path.length].to_vec());
                let length = copy.len();
                self.buffers.push(copy);
                Path { buffer: self.buffers.len() - 1, length }
            }
        };
        match self.buffers[buffer].get_mut(length) {
            Some(shared) => *shared = segment,
            None => self.buffers[buffer].push(segment),
        }
        Path { buffer, length: length + 1 }
    }

    /// The size of the data at `path`, or at `last` below it. The first segment stands for a schema's root, whatever it is.
    pub fn size(&self, path: Path, last: Option<&str>) -> Option<Estimate> {
        let segments = self.buffers[path.buffer][..path.length].iter().copied().chain(last);
        let mut schema = match self.sizes {
            Sizes::Schema(root) => root?,
            Sizes::Fixed(max_size) => return max_size(&segments.collect::<Vec<_>>()).map(|max| Estimate::new(0, max)),
        };
        let mut segments = segments.skip(1);
        while let Some(segment) = segments.next() {
            schema = match segment {
                ITEMS => schema.items().or(schema.additional_properties())?,
                // Kubernetes takes the keys of a map to be empty.
                KEYS => return (schema.additional_properties().is_some() && segments.next().is_none()).then_some(Estimate::exactly(0)),
                field => schema.field(field)?,
            };
        }
        Some(Estimate::new(0, schema.max_size()))
    }
}
