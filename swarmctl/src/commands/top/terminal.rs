//! The terminal, while it is ours: taken and given back as it was, whatever happens in between.

use std::io::{Stdout, Write, stdout};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Once, PoisonError};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use crossterm::event::{DisableBracketedPaste, EnableBracketedPaste, Event, EventStream};
use crossterm::terminal::{EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{cursor, execute};
use futures_util::StreamExt;
use ratatui_core::terminal::Terminal;
use ratatui_crossterm::CrosstermBackend;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};

use super::draw;
use super::state::State;
use crate::failure::{Failure, Result};

/// What the terminal was like before it was taken.
static BEFORE: Mutex<Option<Termios>> = Mutex::new(None);
/// We draw on a screen of our own.
static OURS: AtomicBool = AtomicBool::new(false);
static GUARD: Once = Once::new();

pub struct Screen {
    terminal: Terminal<CrosstermBackend<Stdout>>,
    /// They are read only while the terminal is ours.
    events: Option<EventStream>,
}

impl Screen {
    /// # Errors
    /// It is no terminal that can be drawn on.
    pub fn take() -> Result<Self> {
        // A panic's message belongs on the operator's own screen.
        GUARD.call_once(|| {
            let tell = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                give_back();
                tell(panic);
            }));
        });
        let terminal = Terminal::new(CrosstermBackend::new(stdout()))?;
        let mut screen = Self { terminal, events: None };
        screen.take_again()?;
        Ok(screen)
    }

    /// After [`Self::give_back`], or when something else has written on it.
    ///
    /// # Errors
    /// The terminal is gone.
    pub fn take_again(&mut self) -> Result<()> {
        keys_as_they_are()?;
        OURS.store(true, Ordering::Relaxed);
        execute!(stdout(), EnterAlternateScreen, EnableBracketedPaste, cursor::Hide)?;
        self.events = Some(EventStream::new());
        // All is drawn anew. Clearing it would ask the terminal where its cursor is, and take the answer for keys.
        let size = self.terminal.size()?;
        Ok(self.terminal.resize(size.into())?)
    }

    /// For another program.
    pub fn give_back(&mut self) {
        self.events = None;
        give_back();
    }

    /// After somebody else had it, who may have left it in another state for good.
    ///
    /// # Errors
    /// The terminal is gone.
    pub fn take_anew(&mut self) -> Result<()> {
        *BEFORE.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.take_again()
    }

    /// The next key, paste or change of size. For ever, while the terminal is not ours.
    ///
    /// # Errors
    /// The terminal is gone.
    pub async fn event(&mut self) -> Result<Event> {
        let Some(events) = &mut self.events else { return std::future::pending().await };
        match events.next().await {
            Some(event) => Ok(event?),
            None => Err(Failure::failed("the terminal was closed")),
        }
    }

    /// On the operator's own screen: waits for any key.
    ///
    /// # Errors
    /// The terminal is gone.
    pub async fn any_key(&mut self) -> Result<()> {
        keys_as_they_are()?;
        self.events = Some(EventStream::new());
        while !matches!(self.event().await?, Event::Key(_)) {}
        self.events = None;
        restore();
        Ok(())
    }

    /// # Errors
    /// The terminal is gone.
    pub fn draw(&mut self, state: &mut State) -> Result<()> {
        let size = self.terminal.size()?;
        (state.width, state.height) = (size.width.into(), size.height.into());
        self.terminal.draw(|frame| draw::paint(state, frame.buffer_mut()))?;
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.give_back();
    }
}

/// Each key comes at once and as it is, Ctrl-C too.
fn keys_as_they_are() -> Result<()> {
    let now = tcgetattr(std::io::stdin()).map_err(std::io::Error::from)?;
    let mut raw = now.clone();
    raw.make_raw();
    BEFORE.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(now);
    Ok(tcsetattr(std::io::stdin(), OptionalActions::Now, &raw).map_err(std::io::Error::from)?)
}

/// Also what a program left behind that was killed.
fn restore() {
    if let Some(before) = &*BEFORE.lock().unwrap_or_else(PoisonError::into_inner) {
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, before);
    }
}

fn give_back() {
    if OURS.swap(false, Ordering::Relaxed) {
        let _ = execute!(stdout(), DisableBracketedPaste, LeaveAlternateScreen, cursor::Show);
    }
    restore();
}

/// Into the clipboard of the machine that the operator sits at, also over SSH (OSC 52).
///
/// # Errors
/// The terminal is gone.
pub fn copy(text: &str) -> Result<()> {
    let mut out = stdout();
    write!(out, "\x1b]52;c;{}\x1b\\", BASE64_STANDARD.encode(text))?;
    Ok(out.flush()?)
}
