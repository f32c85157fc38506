package objectstore

import "strings"

// CheckKey rejects keys that are not portable across stores and file systems. A key has 1 to MaxKey
// bytes of letters, digits and "-_.=/". No path element may be empty, longer than MaxElement, or
// start with a dot. Callers must also avoid using both "a" and "a/b", which a directory bucket
// rejects.
func CheckKey(op, key string) error {
	switch {
	case key == "":
		return failf(op, key, ErrInvalid, "the key is empty")
	case len(key) > MaxKey:
		return failf(op, key[:40]+"…", ErrInvalid, "the key has %d bytes, at most %d are allowed", len(key), MaxKey)
	}
	if c, isInvalid := findInvalidChar(key); isInvalid {
		return failf(op, key, ErrInvalid, "%q is not allowed in a key (letters, digits and -_.=/ are)", c)
	}
	for el := range strings.SplitSeq(key, "/") {
		switch {
		case el == "":
			return failf(op, key, ErrInvalid,
				"empty element: a key neither begins nor ends with a slash, nor has two in a row")
		case el[0] == '.':
			return failf(op, key, ErrInvalid, "element %q begins with a dot", el)
		case len(el) > MaxElement:
			return failf(op, key, ErrInvalid, "an element has %d bytes, at most %d are allowed", len(el), MaxElement)
		}
	}
	return nil
}

// findInvalidChar returns the first character of s that is not allowed in a key.
func findInvalidChar(s string) (rune, bool) {
	for _, c := range s {
		isLetter := (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z')
		isDigit := c >= '0' && c <= '9'
		if !isLetter && !isDigit && !strings.ContainsRune("-_.=/", c) {
			return c, true
		}
	}
	return 0, false
}

// CheckPut refuses a Put that the contract does not allow.
func CheckPut(key string, c Content) error {
	if err := CheckKey("put", key); err != nil {
		return err
	}
	if c.Size < 0 || c.Size > MaxPut || (c.Bytes == nil && c.Size > 0) {
		return failf("put", key, ErrInvalid, "%d bytes: one put takes 0 to %d, larger objects are uploaded in parts",
			c.Size, MaxPut)
	}
	return nil
}

// CheckPart refuses a PutPart that the contract does not allow.
func CheckPart(key string, number int, c Content) error {
	if number < 1 || number > MaxParts {
		return failf("put part", key, ErrInvalid, "part %d: parts have numbers from 1 to %d", number, MaxParts)
	}
	if c.Size < 1 || c.Size > MaxPart || c.Bytes == nil {
		return failf("put part", key, ErrInvalid, "part %d of %d bytes: a part has 1 to %d", number, c.Size, MaxPart)
	}
	return nil
}

// CheckComplete refuses lists of parts that are empty, too long or not in rising order.
func CheckComplete(key string, parts []Part) error {
	if len(parts) == 0 || len(parts) > MaxParts {
		return failf("complete", key, ErrInvalid, "%d parts: an object has 1 to %d", len(parts), MaxParts)
	}
	for i, p := range parts {
		if i > 0 && p.Number <= parts[i-1].Number {
			return failf("complete", key, ErrInvalid, "part %d after part %d: numbers must rise",
				p.Number, parts[i-1].Number)
		}
	}
	return nil
}

// CheckRange rejects invalid keys and empty or invalid ranges.
func CheckRange(key string, r Range) error {
	if err := CheckKey("get", key); err != nil {
		return err
	}
	isOffsetValid := r.Offset >= 0 && r.Offset <= 1<<62
	isLengthValid := r.Length == -1 || (r.Length > 0 && r.Length <= 1<<62) // -1 reads to the end
	if !isOffsetValid || !isLengthValid {
		return failf("get", key, ErrInvalid, "range of %d bytes from %d", r.Length, r.Offset)
	}
	return nil
}

// Within returns the length of r in an object of size bytes, or ErrRange if it does not fit. An
// open-ended range may be empty only for an empty object, so that Whole is always valid.
func (r Range) Within(key string, size int64) (int64, error) {
	n := r.Length
	if n < 0 {
		n = size - r.Offset
	}
	if n < 0 || r.Offset > size-n || (n == 0 && r.Offset > 0) {
		return 0, failf("get", key, ErrRange, "%d bytes from %d of an object of %d", r.Length, r.Offset, size)
	}
	return n, nil
}

// CheckList validates a listing's arguments and returns the effective limit.
func CheckList(op, prefix, after string, limit int) (int, error) {
	if len(prefix) > MaxKey || len(after) > MaxKey {
		return 0, failf(op, "", ErrInvalid, "prefix of %d bytes, after of %d: at most %d are allowed",
			len(prefix), len(after), MaxKey)
	}
	if c, bad := findInvalidChar(prefix + after); bad {
		return 0, failf(op, prefix, ErrInvalid, "%q is not allowed in a key", c)
	}
	if limit < 0 || limit > MaxList {
		return 0, failf(op, prefix, ErrInvalid, "pages of %d: at most %d are allowed", limit, MaxList)
	}
	if limit == 0 {
		limit = MaxList
	}
	return limit, nil
}

// CheckDelete validates a Delete. If ok is false, the driver returns errs.
func CheckDelete(keys []string) (errs []error, ok bool) {
	errs, ok = make([]error, len(keys)), true
	for i, key := range keys {
		if len(keys) > MaxDelete {
			errs[i] = failf("delete", key, ErrInvalid, "%d keys at once: at most %d are allowed", len(keys), MaxDelete)
		} else {
			errs[i] = CheckKey("delete", key)
		}
		ok = ok && errs[i] == nil
	}
	if ok {
		return errs, true
	}
	for i, key := range keys {
		if errs[i] == nil {
			errs[i] = failf("delete", key, ErrInvalid, "not tried: another key of the call is not valid")
		}
	}
	return errs, false
}

// CheckUpload rejects invalid keys, and implausible upload IDs with ErrNoUpload. IDs are opaque,
// but some servers use them as paths.
func CheckUpload(op, key, id string) error {
	if err := CheckKey(op, key); err != nil {
		return err
	}
	isUnsafe := func(c rune) bool { return c <= ' ' || c > '~' || c == '\\' }
	for element := range strings.SplitSeq(id, "/") {
		isSpecial := element == "" || element == "." || element == ".."
		if len(id) > 1024 || isSpecial || strings.ContainsFunc(element, isUnsafe) {
			return failf(op, key, ErrNoUpload, "%.40q can't be the id of an upload", id)
		}
	}
	return nil
}
