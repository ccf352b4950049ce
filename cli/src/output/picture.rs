//! Draws lines, rectangles, dots and text, and renders them as SVG or PNG.

use crate::output::plain;
use anyhow::{Context, Result};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use tiny_skia::{Color, FillRule, Paint, PathBuilder, Pixmap, Rect, Stroke, Transform};
use ttf_parser::{Face, OutlineBuilder};

const TEXT_SIZE: f64 = 12.0;
const TEXT_COLOUR: &str = "#24292f";
/// The directories to search for a font.
const FONT_DIRS: [&str; 3] = ["/usr/share/fonts", "/usr/local/share/fonts", "/Library/Fonts"];
/// The font files to look for, in order of preference.
const FONT_FILES: [&str; 3] = ["DejaVuSans.ttf", "LiberationSans-Regular.ttf", "Arial.ttf"];

/// The horizontal alignment of a text relative to its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anchor {
    /// The text starts at the position.
    Start,
    /// The text is centred on the position.
    Middle,
    /// The text ends at the position.
    End,
}

/// An (x, y) position in pixels from the upper left corner.
pub type Point = (f64, f64);

#[derive(Debug)]
enum Shape {
    Box {
        at: Point,
        size: Point,
        colour: &'static str,
    },
    Dot {
        at: Point,
        radius: f64,
        colour: &'static str,
    },
    /// Polylines that share a colour and a width.
    Lines {
        lines: Vec<Vec<Point>>,
        colour: &'static str,
        width: f64,
    },
    Text {
        at: Point,
        anchor: Anchor,
        text: String,
    },
}

/// A list of shapes on a white background.
#[derive(Debug)]
pub struct Picture {
    size: Point,
    shapes: Vec<Shape>,
}

impl Picture {
    /// Creates an empty picture with this size in pixels.
    pub fn new(width: f64, height: f64) -> Picture {
        Picture { size: (width, height), shapes: vec![] }
    }

    /// Adds a filled rectangle whose upper left corner is `at`.
    pub fn fill(&mut self, at: Point, size: Point, colour: &'static str) {
        self.shapes.push(Shape::Box { at, size, colour });
    }

    /// Adds a filled circle.
    pub fn dot(&mut self, at: Point, radius: f64, colour: &'static str) {
        self.shapes.push(Shape::Dot { at, radius, colour });
    }

    /// Adds polylines, each of which connects its points in order.
    pub fn lines(&mut self, lines: Vec<Vec<Point>>, colour: &'static str, width: f64) {
        self.shapes.push(Shape::Lines { lines, colour, width });
    }

    /// Adds a line of text.
    pub fn text(&mut self, at: Point, anchor: Anchor, text: impl Into<String>) {
        self.shapes.push(Shape::Text { at, anchor, text: text.into() });
    }

    /// Renders the picture as SVG.
    pub fn svg(&self) -> String {
        let (width, height) = self.size;
        let mut out = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
             font-family=\"DejaVu Sans, Helvetica, Arial, sans-serif\" font-size=\"{TEXT_SIZE}\">\n\
             <rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n"
        );
        for shape in &self.shapes {
            let _ = match shape {
                Shape::Box { at: (x, y), size: (width, height), colour } => writeln!(
                    out,
                    "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width}\" height=\"{height}\" fill=\"{colour}\"/>"
                ),
                Shape::Dot { at: (x, y), radius, colour } => {
                    writeln!(out, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{radius}\" fill=\"{colour}\"/>")
                }
                Shape::Lines { lines, colour, width } => writeln!(
                    out,
                    "<path d=\"{}\" stroke=\"{colour}\" stroke-width=\"{width}\" fill=\"none\"/>",
                    path(lines)
                ),
                Shape::Text { at: (x, y), anchor, text } => {
                    let anchor = match anchor {
                        Anchor::Start => "start",
                        Anchor::Middle => "middle",
                        Anchor::End => "end",
                    };
                    let text = plain(text).replace('&', "&amp;").replace('<', "&lt;");
                    writeln!(
                        out,
                        "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" fill=\"{TEXT_COLOUR}\">{text}</text>"
                    )
                }
            };
        }
        out.push_str("</svg>\n");
        out
    }

    /// Renders the picture as PNG. If none of the known fonts is installed, prints a warning and omits the
    /// text.
    pub fn png(&self) -> Result<Vec<u8>> {
        let (width, height) = self.size;
        let mut pixels =
            Pixmap::new(width.ceil() as u32, height.ceil() as u32).context("cannot allocate the image")?;
        pixels.fill(Color::WHITE);
        let font = find_font(&FONT_DIRS.map(PathBuf::from)).and_then(|path| std::fs::read(path).ok());
        let face = font.as_ref().and_then(|font| Face::parse(font, 0).ok());
        if face.is_none() {
            eprintln!(
                "heddle: no font was found, so the image has no text; on Debian: apt install fonts-dejavu-core"
            );
        }
        for shape in &self.shapes {
            match shape {
                Shape::Box { at: (x, y), size: (width, height), colour } => {
                    let rect = Rect::from_xywh(*x as f32, *y as f32, *width as f32, *height as f32);
                    if let Some(rect) = rect {
                        pixels.fill_rect(rect, &paint(colour), Transform::identity(), None);
                    }
                }
                Shape::Dot { at: (x, y), radius, colour } => {
                    fill(&mut pixels, PathBuilder::from_circle(*x as f32, *y as f32, *radius as f32), colour);
                }
                Shape::Lines { lines, colour, width } => {
                    let mut path = PathBuilder::new();
                    for line in lines {
                        for (number, (x, y)) in line.iter().enumerate() {
                            let x = *x as f32;
                            let y = *y as f32;
                            if number == 0 { path.move_to(x, y) } else { path.line_to(x, y) }
                        }
                    }
                    if let Some(path) = path.finish() {
                        let stroke = Stroke { width: *width as f32, ..Stroke::default() };
                        pixels.stroke_path(&path, &paint(colour), &stroke, Transform::identity(), None);
                    }
                }
                Shape::Text { at, anchor, text } => {
                    if let Some(face) = &face {
                        fill(&mut pixels, outline(face, *at, *anchor, text), TEXT_COLOUR);
                    }
                }
            }
        }
        pixels.encode_png().context("cannot encode the image as PNG")
    }
}

/// Formats polylines as SVG path data, with the shorter `H` and `V` commands for horizontal and vertical
/// segments.
fn path(lines: &[Vec<Point>]) -> String {
    let mut out = String::new();
    for line in lines {
        let mut last = None;
        for (x, y) in line {
            let _ = match last {
                None => write!(out, "M{x:.1} {y:.1}"),
                Some((_, before)) if before == *y => write!(out, "H{x:.1}"),
                Some((before, _)) if before == *x => write!(out, "V{y:.1}"),
                Some(_) => write!(out, "L{x:.1} {y:.1}"),
            };
            last = Some((*x, *y));
        }
    }
    out
}

/// Converts a `#rrggbb` colour to an opaque paint.
fn paint(colour: &str) -> Paint<'static> {
    let channel =
        |at: usize| colour.get(at..at + 2).and_then(|hex| u8::from_str_radix(hex, 16).ok()).unwrap_or(0);
    let mut paint = Paint::default();
    paint.set_color_rgba8(channel(1), channel(3), channel(5), 255);
    paint
}

fn fill(pixels: &mut Pixmap, path: Option<tiny_skia::Path>, colour: &str) {
    if let Some(path) = path {
        pixels.fill_path(&path, &paint(colour), FillRule::Winding, Transform::identity(), None);
    }
}

/// Searches `dirs` recursively and returns the most preferred font file that exists.
fn find_font(dirs: &[PathBuf]) -> Option<PathBuf> {
    fn search(dir: &Path, name: &str) -> Option<PathBuf> {
        let mut entries: Vec<PathBuf> =
            std::fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path()).collect();
        entries.sort();
        let found = entries.iter().find(|path| path.file_name().is_some_and(|found| found == name));
        found
            .cloned()
            .or_else(|| entries.iter().filter(|path| path.is_dir()).find_map(|dir| search(dir, name)))
    }
    FONT_FILES.iter().find_map(|name| dirs.iter().find_map(|dir| search(dir, name)))
}

/// Returns the outlines of the glyphs of `text`, laid out from left to right.
fn outline(face: &Face, (x, y): Point, anchor: Anchor, text: &str) -> Option<tiny_skia::Path> {
    let scale = TEXT_SIZE as f32 / f32::from(face.units_per_em());
    let glyphs: Vec<_> = text.chars().map(|letter| face.glyph_index(letter).unwrap_or_default()).collect();
    let advance = |glyph| f32::from(face.glyph_hor_advance(glyph).unwrap_or(0)) * scale;
    let width: f32 = glyphs.iter().map(|glyph| advance(*glyph)).sum();
    let before = match anchor {
        Anchor::Start => 0.0,
        Anchor::Middle => width / 2.0,
        Anchor::End => width,
    };
    let mut pen = Pen { path: PathBuilder::new(), at: (x as f32 - before, y as f32), scale };
    for glyph in glyphs {
        face.outline_glyph(glyph, &mut pen);
        pen.at.0 += advance(glyph);
    }
    pen.path.finish()
}

/// Converts glyph outlines, whose y axis points up, to a path in picture coordinates.
struct Pen {
    path: PathBuilder,
    at: (f32, f32),
    scale: f32,
}

impl Pen {
    fn to_picture(&self, x: f32, y: f32) -> (f32, f32) {
        (self.at.0 + x * self.scale, self.at.1 - y * self.scale)
    }
}

impl OutlineBuilder for Pen {
    fn move_to(&mut self, x: f32, y: f32) {
        let (x, y) = self.to_picture(x, y);
        self.path.move_to(x, y);
    }

    fn line_to(&mut self, x: f32, y: f32) {
        let (x, y) = self.to_picture(x, y);
        self.path.line_to(x, y);
    }

    fn quad_to(&mut self, x1: f32, y1: f32, x: f32, y: f32) {
        let (x1, y1) = self.to_picture(x1, y1);
        let (x, y) = self.to_picture(x, y);
        self.path.quad_to(x1, y1, x, y);
    }

    fn curve_to(&mut self, x1: f32, y1: f32, x2: f32, y2: f32, x: f32, y: f32) {
        let (x1, y1) = self.to_picture(x1, y1);
        let (x2, y2) = self.to_picture(x2, y2);
        let (x, y) = self.to_picture(x, y);
        self.path.cubic_to(x1, y1, x2, y2, x, y);
    }

    fn close(&mut self) {
        self.path.close();
    }
}
