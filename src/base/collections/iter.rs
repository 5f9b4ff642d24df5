//! The iterators of maps and sets.

use std::{slice, vec};

use super::index::Slots;

/// Implements the iterator traits for a type that maps the items of its first field.
macro_rules! iterator {
    ($name:ident<$($life:lifetime)?>, $item:ty, |$this:ident, $next:ident| $map:expr) => {
        impl<$($life,)? K, V> Iterator for $name<$($life,)? K, V> {
            type Item = $item;

            fn next(&mut $this) -> Option<$item> {
                let $next = $this.0.next()?;
                Some($map)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                self.0.size_hint()
            }

            fn last(mut self) -> Option<$item> {
                self.next_back()
            }
        }

        impl<$($life,)? K, V> DoubleEndedIterator for $name<$($life,)? K, V> {
            fn next_back(&mut $this) -> Option<$item> {
                let $next = $this.0.next_back()?;
                Some($map)
            }
        }

        impl<$($life,)? K, V> ExactSizeIterator for $name<$($life,)? K, V> {}
    };
}

/// Defines iterators that borrow a map. A derived `Clone` would require `K: Clone, V: Clone`.
macro_rules! shared_iterators {
    ($($name:ident),*) => {$(
        #[derive(Debug)]
        pub struct $name<'a, K, V>(pub(super) Slots<'a>, pub(super) &'a [(K, V)]);

        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                Self(self.0.clone(), self.1)
            }
        }
    )*};
}

shared_iterators!(Iter, Keys, Values);

#[derive(Debug)]
pub struct IterMut<'a, K, V>(pub(super) slice::IterMut<'a, (K, V)>);

#[derive(Debug)]
pub struct ValuesMut<'a, K, V>(pub(super) slice::IterMut<'a, (K, V)>);

#[derive(Debug)]
pub struct IntoKeys<K, V>(pub(super) vec::IntoIter<(K, V)>);

iterator! { Iter<'a>, (&'a K, &'a V), |self, slot| (&self.1[slot].0, &self.1[slot].1) }
iterator! { Keys<'a>, &'a K, |self, slot| &self.1[slot].0 }
iterator! { Values<'a>, &'a V, |self, slot| &self.1[slot].1 }
iterator! { IterMut<'a>, (&'a K, &'a mut V), |self, entry| (&entry.0, &mut entry.1) }
iterator! { ValuesMut<'a>, &'a mut V, |self, entry| &mut entry.1 }
iterator! { IntoKeys<>, K, |self, entry| entry.0 }
