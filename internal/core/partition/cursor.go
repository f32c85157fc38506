package partition

import (
	"strconv"
	"strings"
)

// Cursor is the position before an offset of one partition. Its text, such as 2@20000, is never a
// valid cursor of a whole topic, so a broker that does not know it refuses it.
type Cursor struct {
	Number int32
	Offset int64
}

// ParseCursor is the inverse of Cursor.String. It accepts no negative numbers.
func ParseCursor(text string) (_ Cursor, ok bool) {
	before, after, found := strings.Cut(text, "@")
	if !found {
		return Cursor{}, false
	}
	number, err1 := strconv.ParseUint(before, 10, 31)
	offset, err2 := strconv.ParseUint(after, 10, 63)
	if err1 != nil || err2 != nil {
		return Cursor{}, false
	}
	return Cursor{int32(number), int64(offset)}, true
}

// String returns PARTITION@OFFSET.
func (c Cursor) String() string {
	return strconv.Itoa(int(c.Number)) + "@" + strconv.FormatInt(c.Offset, 10)
}
