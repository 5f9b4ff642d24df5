//! What the CLI does differently on Linux and on macOS. Both modules have the same functions.

cfg_select! {
    target_os = "macos" => {
        mod macos;
        pub(crate) use macos::*;
    }
    _ => {
        mod linux;
        pub(crate) use linux::*;
    }
}
