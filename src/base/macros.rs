//! Macros for `Debug` and for logging, which other crates import with `#[macro_use]`.

/// Implements `Debug` without the fields that are secret, large or not printable.
///
/// `impl_debug!(Key)` prints `Key`, and `impl_debug!(Key { id, .. })` prints `Key { id: 1, .. }`.
#[macro_export]
macro_rules! impl_debug {
    ($name:ident) => {
        impl ::std::fmt::Debug for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(stringify!($name))
            }
        }
    };
    ($name:ident $(<$lifetime:lifetime>)? { $($field:ident,)* .. }) => {
        impl ::std::fmt::Debug for $name $(<$lifetime>)? {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.debug_struct(stringify!($name))
                    $(.field(stringify!($field), &self.$field))*
                    .finish_non_exhaustive()
            }
        }
    };
}

/// Logs `message: error` at the given level if the result is an error.
#[macro_export]
macro_rules! log_err {
    ($level:ident, $result:expr, $($message:tt)+) => {
        if let Err(error) = $result {
            ::log::$level!("{}: {error}", format_args!($($message)+));
        }
    };
}

/// Logs `message: error: cause` at the given level.
#[macro_export]
macro_rules! log_chain {
    ($level:ident, $error:expr, $($message:tt)+) => {{
        use $crate::error_chain;
        ::log::$level!("{}: {}", format_args!($($message)+), error_chain::format(&$error))
    }};
}

/// Like [`log_err!`], but also logs the causes of the error. The message is optional.
#[macro_export]
macro_rules! log_err_chain {
    ($level:ident, $result:expr) => {
        if let Err(error) = $result {
            ::log::$level!("{}", $crate::error_chain::format(&error));
        }
    };
    ($level:ident, $result:expr, $($message:tt)+) => {
        if let Err(error) = $result {
            $crate::log_chain!($level, error, $($message)+);
        }
    };
}

/// Logs a message at the given level if a send failed because the channel is full or closed.
#[macro_export]
macro_rules! log_unsent {
    ($level:ident, $sent:expr, $($message:tt)+) => {
        if $sent.is_err() {
            ::log::$level!($($message)+);
        }
    };
}
