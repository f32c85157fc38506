package source

import (
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/magiconair/properties"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

const blanks = " \t\f"

var (
	// librdkafkaLine matches a setting that only librdkafka has. Its value has neither escapes nor
	// continuation lines.
	librdkafkaLine = regexp.MustCompile(
		`(?m)^[ \t\f]*(sasl\.(username|password)|ssl\.(ca|certificate|key)\.location)[ \t\f=:].*`)
	// errorLine finds the position in the library's error, whose other text can quote a secret.
	errorLine = regexp.MustCompile(`^properties: Line (\d+)`)
)

// decodeText reads UTF-8, or UTF-16 with a byte order mark. Invalid bytes become U+FFFD.
func decodeText(b []byte) string {
	text, _, _ := transform.Bytes(unicode.BOMOverride(unicode.UTF8.NewDecoder()), b) // it accepts any input
	return string(text)
}

// parseProperties reads the syntax of java.util.Properties. Its errors quote no value.
func parseProperties(data []byte) (map[string]string, error) {
	text := decodeText(data)
	if strings.Contains(text, "\x00") {
		return nil, invalid("it is not UTF-8 text: pass a Kafka client's properties file, and save it as UTF-8")
	}
	// The library continues a line only before a single line-ending character.
	text = strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text) + "\n"
	text = librdkafkaLine.ReplaceAllStringFunc(text, strings.NewReplacer(`\`, `\\`).Replace)
	loader := properties.Loader{Encoding: properties.UTF8, DisableExpansion: true}
	parsed, err := loader.LoadBytes([]byte(text))
	if err != nil {
		return nil, explainSyntaxError(err)
	}
	all := parsed.Map()
	for _, name := range parsed.Keys() {
		// Any other name may be a part of a secret, and is ignored.
		if settingName.MatchString(name) && strings.ContainsRune(all[name], utf8.RuneError) {
			return nil, invalid(`the value of %s has an invalid character: save the file as UTF-8, `+
				`and write a character above U+FFFF as it is, not with \u`, name)
		}
	}
	return all, nil
}

// explainSyntaxError replaces an error of the library.
func explainSyntaxError(err error) error {
	place := "a line"
	if m := errorLine.FindStringSubmatch(err.Error()); m != nil {
		place = "line " + m[1]
	}
	if strings.HasSuffix(err.Error(), "invalid unicode literal") {
		return invalid(`%s: \u needs four hexadecimal digits: write a backslash as \\`, place)
	}
	return invalid("%s: the name is missing: want NAME=VALUE, or a comment that starts with #", place)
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
