//! Writes postcard's encoding, in a form that depends only on the value.
//!
//! It differs from postcard's own serializer in that it sorts hash maps and hash sets, copies a
//! list of bytes at once, and notes the [outline](super::outline) of what it writes.
//!
//! # Which order
//!
//! A release may replace a `BTreeMap` with a `HashMap`, and must still produce the same bytes. We
//! therefore don't sort by the encoded keys, whose varints and length prefixes scramble the order,
//! but by *sort keys*, which compare as a derived `Ord` does. In a state we also sort the maps
//! whose keys have another `Ord`. In a message we don't, because its reader may rely on that order.

use super::order::{Order, SortKeys, has_derived_order, is_list_iterator, source_name, terminate};
use super::outline::{Token, name_hash};
use postcard::ser_flavors::Flavor;
use serde::de::value::Error;
use serde::ser::{self, Serialize, Serializer};
use std::any::type_name;
use std::cell::Cell;
use std::mem;

type Result<T = ()> = std::result::Result<T, Error>;

/// The largest total buffer capacity at which a thread keeps its encoder for reuse.
const KEPT_BYTES_MAX: usize = 1 << 20;

thread_local! {
    static SPARE: Cell<Option<Box<Encoder>>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Purpose {
    #[default]
    State,
    /// A command, a query, a reply or an event.
    Message,
    SortKey,
}

/// The default encodes a state, without an outline.
#[derive(Default)]
pub(super) struct Encoder {
    pub(super) bytes: Vec<u8>,
    pub(super) outline: Vec<u8>,
    pub(super) has_outline: bool,
    /// The reason `bytes` cannot be decoded, if any. Encoding continues after a fault, because the
    /// bytes still identify the value.
    pub(super) fault: Option<String>,
    /// Whether postcard's own serializer may list the same elements in another order.
    pub(super) has_sorted: bool,
    purpose: Purpose,
    /// The type of the value that was entered last.
    current_type: &'static str,
    pub(super) keys: SortKeys,
}

impl Encoder {
    /// Lends `encode` an empty encoder for a message.
    pub(super) fn with<R>(encode: impl FnOnce(&mut Self) -> R) -> R {
        let mut encoder = SPARE.try_with(Cell::take).ok().flatten().unwrap_or_default();
        (encoder.purpose, encoder.has_outline) = (Purpose::Message, true);
        let result = encode(&mut encoder);

        let Self { bytes, outline, fault, keys, .. } = &mut *encoder;
        if bytes.capacity() + outline.capacity() + keys.starts.capacity() <= KEPT_BYTES_MAX {
            [bytes, outline, &mut keys.bytes].into_iter().for_each(Vec::clear);
            keys.starts.clear();
            *fault = None;
            let _ = SPARE.try_with(|spare| spare.set(Some(encoder)));
        }
        result
    }

    /// Appends `value`. An error comes from its `Serialize` implementation.
    #[inline]
    pub(super) fn put<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.current_type = type_name::<T>();
        value.serialize(self)
    }

    /// Appends `value` as postcard's own serializer writes it.
    #[inline]
    pub(super) fn put_plain<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        postcard::serialize_with_flavor(value, Output(&mut self.bytes)).map_err(ser::Error::custom)
    }

    #[inline]
    fn note(&mut self, token: Token) {
        if self.has_outline {
            self.outline.push(token as u8);
        }
    }

    #[inline]
    fn note_name(&mut self, token: Token, name: &str) {
        if self.has_outline {
            self.outline.push(token as u8);
            self.outline.extend_from_slice(&name_hash(name));
        }
    }

    #[inline]
    fn put_number(&mut self, value: impl Serialize, sort_key: &[u8]) -> Result {
        if self.purpose == Purpose::SortKey {
            self.bytes.extend_from_slice(sort_key);
            return Ok(());
        }
        self.put_plain(&value)
    }

    #[inline]
    fn put_bytes(&mut self, token: Token, value: &[u8]) -> Result {
        self.note(token);
        self.put_number(value.len(), &[])?;
        let start = self.bytes.len();
        self.bytes.extend_from_slice(value);
        if self.purpose == Purpose::SortKey {
            terminate(&mut self.bytes, start);
        }
        Ok(())
    }

    #[inline]
    fn put_variant(&mut self, index: u32, name: &str) -> Result {
        self.note_name(Token::Variant, name);
        if self.has_outline {
            self.outline.extend_from_slice(&(index as u16).to_le_bytes());
        }
        self.put_number(index, &index.to_be_bytes())
    }

    /// Appends the sort key of `key` to `keys`.
    fn put_sort_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.keys.starts.push((self.keys.bytes.len(), self.bytes.len()));
        // Inside a sort key, an element's bytes are its key.
        if self.purpose == Purpose::SortKey {
            return Ok(());
        }
        let purpose = mem::replace(&mut self.purpose, Purpose::SortKey);
        let has_outline = mem::take(&mut self.has_outline);
        mem::swap(&mut self.bytes, &mut self.keys.bytes);
        let result = self.put(key);
        mem::swap(&mut self.bytes, &mut self.keys.bytes);
        (self.purpose, self.has_outline) = (purpose, has_outline);
        result
    }

    /// Begins a collection of about `length` elements, which the type `source` yields. `key` is the
    /// type that they are sorted by.
    #[inline]
    fn begin(&mut self, length: usize, source: &str, key: &str) -> Result<Collection<'_>> {
        let sorts = !is_list_iterator(source) && length != 1 && self.should_sort(source, key);
        let start = self.bytes.len();
        self.put_number(length, &[])?;
        self.note(Token::Sequence);
        Ok(Collection {
            header: start..self.bytes.len(),
            announced: length,
            count: 0,
            first_key: sorts.then_some(self.keys.starts.len()),
            last_outline: self.outline.len()..self.outline.len(),
            encoder: self,
        })
    }

    fn should_sort(&mut self, source: &str, key: &str) -> bool {
        let order = match Order::of(source) {
            Order::Significant if source != self.current_type => Order::of(self.current_type),
            order => order,
        };
        self.has_sorted |= order == Order::Hashed;
        match order {
            Order::Significant => false,
            Order::Sorted => self.purpose == Purpose::State && !has_derived_order(key),
            Order::Hashed => true,
        }
    }

    #[inline]
    fn begin_fields(&mut self, owner: &'static str) -> Result<Fields<'_>> {
        self.note(Token::Fields);
        Ok(Fields { encoder: self, owner })
    }
}

struct Output<'a>(&'a mut Vec<u8>);

impl Flavor for Output<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    #[inline]
    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Receives the value of a `u8` that we only know as `impl Serialize`.
struct Byte(u8);

impl Flavor for Byte {
    type Output = u8;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0 = byte;
        Ok(())
    }

    #[inline]
    fn finalize(self) -> postcard::Result<u8> {
        Ok(self.0)
    }
}

/// Implements the methods for numbers. `$sort_key` is a number whose big-endian bytes sort alike.
macro_rules! numbers {
    ($($method:ident($value:ident: $type:ty): $token:ident, $sort_key:expr;)*) => {$(
        #[inline]
        fn $method(self, $value: $type) -> Result {
            self.note(Token::$token);
            self.put_number($value, &$sort_key.to_be_bytes())
        }
    )*};
}

impl<'a> Serializer for &'a mut Encoder {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Collection<'a>;
    type SerializeMap = Collection<'a>;
    type SerializeTuple = Fields<'a>;
    type SerializeTupleStruct = Fields<'a>;
    type SerializeTupleVariant = Fields<'a>;
    type SerializeStruct = Fields<'a>;
    type SerializeStructVariant = Fields<'a>;

    numbers! {
        serialize_bool(value: bool): Bool, u8::from(value);
        serialize_u8(value: u8): U8, value;
        serialize_u16(value: u16): Unsigned, value;
        serialize_u32(value: u32): Unsigned, value;
        serialize_u64(value: u64): Unsigned, value;
        serialize_u128(value: u128): Unsigned, value;
        serialize_i8(value: i8): I8, value ^ i8::MIN;
        serialize_i16(value: i16): Signed, value ^ i16::MIN;
        serialize_i32(value: i32): Signed, value ^ i32::MIN;
        serialize_i64(value: i64): Signed, value ^ i64::MIN;
        serialize_i128(value: i128): Signed, value ^ i128::MIN;
        serialize_f32(value: f32): F32, value;
        serialize_f64(value: f64): F64, value;
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_char(self, value: char) -> Result {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Result {
        self.put_bytes(Token::Text, value.as_bytes())
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Result {
        self.put_bytes(Token::Bytes, value)
    }

    #[inline]
    fn serialize_none(self) -> Result {
        self.note(Token::None);
        self.put_plain(&false)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.note(Token::Some);
        self.put_plain(&true)?;
        self.put(value)
    }

    #[inline]
    fn serialize_unit(self) -> Result {
        ser::SerializeTuple::end(self.begin_fields("")?)
    }

    #[inline]
    fn serialize_unit_struct(self, _: &str) -> Result {
        self.serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result {
        self.put(value)
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Fields<'a>> {
        self.begin_fields("")
    }

    #[inline]
    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Fields<'a>> {
        self.begin_fields(name)
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Fields<'a>> {
        self.begin_fields(name)
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, index: u32, variant: &str) -> Result {
        self.put_variant(index, variant)?;
        self.serialize_unit()
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        variant: &str,
        value: &T,
    ) -> Result {
        self.put_variant(index, variant)?;
        self.put(value)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Fields<'a>> {
        self.put_variant(index, variant)?;
        self.begin_fields(variant)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Fields<'a>> {
        self.serialize_tuple_variant(name, index, variant, length)
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Collection<'a>> {
        self.begin(length.unwrap_or(0), self.current_type, "unknown")
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Collection<'a>> {
        let owner = self.current_type;
        let mut map = self.serialize_seq(length)?;
        if length.is_none() {
            map.first_key = Some(map.encoder.keys.starts.len());
            map.encoder.fault.get_or_insert_with(|| {
                format!(
                    "`{owner}` is written as a map of unknown length, as with \
                     `#[serde(flatten)]`. Remove that attribute, and make the inner value a field"
                )
            });
        }
        Ok(map)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result {
        let mut elements = elements.into_iter();
        let mut list =
            self.begin(elements.size_hint().0, source_name::<I>(), type_name::<I::Item>())?;
        if type_name::<I::Item>() == type_name::<&u8>() && list.first_key.is_none() {
            // Without a check for each byte, this compiles to one copy.
            let byte = |it: I::Item| postcard::serialize_with_flavor(&it, Byte(0)).unwrap_or(0);
            list.encoder.bytes.extend(elements.map(byte));
            list.count = list.encoder.bytes.len() - list.header.end;
            list.encoder.note(Token::U8);
        } else {
            elements.try_for_each(|it| ser::SerializeSeq::serialize_element(&mut list, &it))?;
        }
        list.finish()
    }

    fn collect_map<K: Serialize, V: Serialize, I>(self, entries: I) -> Result
    where
        I: IntoIterator<Item = (K, V)>,
    {
        let mut entries = entries.into_iter();
        let mut map = self.begin(entries.size_hint().0, source_name::<I>(), type_name::<K>())?;
        entries.try_for_each(|it| ser::SerializeMap::serialize_entry(&mut map, &it.0, &it.1))?;
        map.finish()
    }
}

/// A sequence, or a map, which is a sequence of pairs.
pub(super) struct Collection<'a> {
    encoder: &'a mut Encoder,
    /// Where the `announced` length is in the output.
    header: std::ops::Range<usize>,
    announced: usize,
    count: usize,
    /// The index of its first key in `keys.starts`, or `None` if we don't sort it.
    first_key: Option<usize>,
    /// Where the previous element's outline is.
    last_outline: std::ops::Range<usize>,
}

impl Collection<'_> {
    #[inline]
    fn begin_element<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.count += 1;
        if self.first_key.is_some() { self.encoder.put_sort_key(key) } else { Ok(()) }
    }

    /// Keeps the element's outline only if it differs from the previous one.
    #[inline]
    fn end_element(&mut self) {
        if !self.encoder.has_outline {
            return;
        }
        let (outline, last) = (&mut self.encoder.outline, &mut self.last_outline);
        if outline[last.clone()].iter().eq(&outline[last.end..]) {
            outline.truncate(last.end);
        } else {
            *last = last.end..outline.len();
        }
    }

    #[inline]
    fn finish(self) -> Result {
        let Self { encoder, header, announced, count, first_key, .. } = self;
        if let Some(first) = first_key {
            encoder.has_sorted |= encoder.keys.sort(first, &mut encoder.bytes);
        }
        if encoder.purpose == Purpose::SortKey {
            terminate(&mut encoder.bytes, header.end);
        } else if count != announced {
            let elements = encoder.bytes.split_off(header.end);
            encoder.bytes.truncate(header.start);
            encoder.put_plain(&count)?;
            encoder.bytes.extend_from_slice(&elements);
        }
        encoder.note(Token::End);
        Ok(())
    }
}

impl ser::SerializeSeq for Collection<'_> {
    type Ok = ();
    type Error = Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, element: &T) -> Result {
        self.begin_element(element)?;
        self.encoder.put(element)?;
        self.end_element();
        Ok(())
    }

    fn end(self) -> Result {
        self.finish()
    }
}

impl ser::SerializeMap for Collection<'_> {
    type Ok = ();
    type Error = Error;

    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.begin_element(key)?;
        self.encoder.note(Token::Fields);
        self.encoder.put(key)
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.encoder.put(value)?;
        self.encoder.note(Token::End);
        self.end_element();
        Ok(())
    }

    fn end(self) -> Result {
        self.finish()
    }
}

/// A tuple or a struct.
pub(super) struct Fields<'a> {
    encoder: &'a mut Encoder,
    owner: &'static str,
}

impl Fields<'_> {
    #[cold]
    fn skip(&mut self, field: &str) {
        self.encoder.fault.get_or_insert_with(|| {
            format!(
                "the field `{field}` of `{}` has `#[serde(skip_serializing_if)]`, but fields are \
                 stored by position, so none can be left out. Remove that attribute. If JSON needs \
                 it, give JSON a type of its own",
                self.owner
            )
        });
    }
}

/// Implements the traits for values whose fields simply follow each other.
macro_rules! fields {
    ($($trait:ident::$method:ident($($name:ident)?)),*) => {$(
        impl ser::$trait for Fields<'_> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $method<T>(&mut self, $($name: &'static str,)? field: &T) -> Result
            where
                T: Serialize + ?Sized,
            {
                $(self.encoder.note_name(Token::Name, $name);)?
                self.encoder.put(field)
            }

            $(fn skip_field(&mut self, $name: &'static str) -> Result {
                self.skip($name);
                Ok(())
            })?

            #[inline]
            fn end(self) -> Result {
                self.encoder.note(Token::End);
                Ok(())
            }
        }
    )*};
}

fields! {
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(name),
    SerializeStructVariant::serialize_field(name)
}
