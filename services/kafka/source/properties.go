package source

import (
	"bytes"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"
)

const blanks = " \t\f"

// property is one setting of a file.
type property struct {
	value string
	// raw is the value with its backslashes, as librdkafka reads it.
	raw  string
	line int
	// isBare means that no = or : follows the name, which may thus be a stray part of a secret.
	isBare bool
}

// decodeText accepts UTF-8, UTF-16 and, as Java does, ISO 8859-1.
func decodeText(b []byte) (string, error) {
	var err error
	b = bytes.TrimPrefix(b, []byte("\ufeff"))
	switch {
	case bytes.HasPrefix(b, []byte("\xff\xfe")), len(b) > 1 && b[0] != 0 && b[1] == 0:
		b, err = unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewDecoder().Bytes(b)
	case bytes.HasPrefix(b, []byte("\xfe\xff")), len(b) > 1 && b[0] == 0 && b[1] != 0:
		b, err = unicode.UTF16(unicode.BigEndian, unicode.UseBOM).NewDecoder().Bytes(b)
	case !utf8.Valid(b):
		b, err = charmap.ISO8859_1.NewDecoder().Bytes(b)
	}
	if err != nil || bytes.IndexByte(b, 0) >= 0 {
		return "", invalid("it is not a text file: pass a Kafka client's properties file")
	}
	return strings.TrimPrefix(string(b), "\ufeff"), nil
}

// parseProperties reads the syntax of java.util.Properties. Its errors quote nothing.
func parseProperties(data []byte) (map[string]property, error) {
	text, err := decodeText(data)
	if err != nil {
		return nil, err
	}
	lines := strings.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text), "\n")
	all := map[string]property{}
	for i := 0; i < len(lines); i++ {
		number, line := i+1, strings.TrimLeft(lines[i], blanks)
		if line == "" || line[0] == '#' || line[0] == '!' {
			continue
		}
		var joined strings.Builder
		// librdkafka has no continuation lines, so its values can end with a backslash.
		firstName, _, _ := splitProperty(line)
		for !isLibrdkafkaName(firstName) && isContinued(line) {
			joined.WriteString(line[:len(line)-1])
			line = ""
			if i+1 < len(lines) {
				i++
				line = strings.TrimLeft(lines[i], blanks)
			}
		}
		rawName, raw, isBare := splitProperty(joined.String() + line)
		name, isNameValid := unescape(rawName)
		value, isValueValid := unescape(raw)
		if !isNameValid || (!isValueValid && !isLibrdkafkaName(name)) {
			return nil, invalid(`line %d: \u needs four hexadecimal digits: write a backslash as \\`, number)
		}
		all[name] = property{value: value, raw: raw, line: number, isBare: isBare}
	}
	return all, nil
}

func isContinued(line string) bool { return (len(line)-len(strings.TrimRight(line, `\`)))%2 == 1 }

func splitProperty(line string) (name, value string, isBare bool) {
	end := 0
	for end < len(line) && !strings.ContainsRune("=:"+blanks, rune(line[end])) {
		if line[end] == '\\' {
			end++
		}
		end++
	}
	end = min(end, len(line))
	rest := strings.TrimLeft(line[end:], blanks)
	if rest == "" || (rest[0] != '=' && rest[0] != ':') {
		return line[:end], rest, true
	}
	return line[:end], strings.TrimLeft(rest[1:], blanks), false
}

func unescape(s string) (_ string, ok bool) {
	var units []uint16 // two escapes can form a surrogate pair
	for in := []rune(s); len(in) > 0; in = in[1:] {
		r := in[0]
		if r == '\\' && len(in) > 1 {
			in = in[1:]
			r = in[0]
			if at := strings.IndexRune("tnrf", r); at >= 0 {
				r = rune("\t\n\r\f"[at])
			} else if r == 'u' {
				unit, err := strconv.ParseUint(string(in[1:min(5, len(in))]), 16, 16)
				if err != nil || len(in) < 5 {
					return "", false
				}
				units, in = append(units, uint16(unit)), in[4:]
				continue
			}
		}
		units = utf16.AppendRune(units, r)
	}
	return string(utf16.Decode(units)), true
}

// isLibrdkafkaName reports whether only librdkafka has a setting, so that its value has no escapes.
func isLibrdkafkaName(name string) bool {
	switch name {
	case "sasl.username", "sasl.password", "ssl.ca.location", "ssl.certificate.location", "ssl.key.location":
		return true
	}
	return false
}

var errMalformedJAAS = invalid(`sasl.jaas.config: want MODULE required username="NAME" password="PASSWORD"; ` +
	`on one line, or with \ as the very last character of each line but the last`)

// parseJAAS returns the login module and the options of `Module required name="value" ...;`.
func parseJAAS(text string) (module string, options map[string]string, _ error) {
	var words []string
	for rest := strings.TrimSpace(text); rest != "" && rest != ";"; rest = strings.TrimSpace(rest) {
		word, after, ok := cutJAASWord(rest)
		if !ok {
			return "", nil, errMalformedJAAS
		}
		words, rest = append(words, word), after
	}
	if len(words) < 2 || (len(words)-2)%3 != 0 {
		return "", nil, errMalformedJAAS
	}
	options = map[string]string{}
	for i := 2; i < len(words); i += 3 {
		if words[i+1] != "=" {
			return "", nil, errMalformedJAAS
		}
		options[words[i]] = words[i+2]
	}
	return words[0], options, nil
}

func cutJAASWord(s string) (word, rest string, ok bool) {
	switch s[0] {
	case '=':
		return "=", s[1:], true
	case '"', '\'':
		var out []byte
		for i := 1; i < len(s); i++ {
			if s[i] == s[0] {
				return string(out), s[i+1:], true
			}
			char := s[i]
			if char == '\\' && i+1 < len(s) {
				i++
				char = s[i]
				if at := strings.IndexByte("abfnrtv", char); at >= 0 {
					char = "\a\b\f\n\r\t\v"[at]
				}
			}
			out = append(out, char)
		}
		return "", "", false
	}
	end := strings.IndexAny(s, "=;\"'\r\n"+blanks)
	if end < 0 {
		end = len(s)
	}
	return s[:end], s[end:], end > 0
}

// SettingError is a fault in a properties file. It never quotes a secret.
type SettingError struct{ text string }

func (e *SettingError) Error() string { return e.text }

func invalid(format string, args ...any) error { return &SettingError{fmt.Sprintf(format, args...)} }
