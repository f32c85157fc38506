package root

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Text is the text form of a setting: off, or a value. Durations use time.Duration syntax, and
// sizes are plain numbers.
type Text struct {
	Name string
	Text string
	Off  bool
}

// Texts returns the explicit settings in display order.
func (s Settings) Texts() []Text {
	var out []Text
	for _, f := range settings {
		if !f.has(&s) {
			continue
		}
		t := Text{Name: f.name}
		switch v := f.at(&s).(type) {
		case **int:
			t.Text = strconv.Itoa(**v)
		case **uint64:
			t.Text = strconv.FormatUint(**v, 10)
		case **bool:
			t.Text = strconv.FormatBool(**v)
		case **string:
			t.Text = **v
		case **time.Duration:
			t.Text = (**v).String()
		case **Acks:
			t.Text = strconv.Itoa(int(**v))
		case **Placement:
			t.Text = strconv.Itoa(int(**v))
		case **tiering.Limit[time.Duration]:
			if t.Off = !(*v).On; !t.Off {
				t.Text = (*v).Value.String()
			}
		case **tiering.Limit[uint64]:
			if t.Off = !(*v).On; !t.Off {
				t.Text = strconv.FormatUint((*v).Value, 10)
			}
		default:
			panic(fmt.Sprintf("root: no text of a %T", v))
		}
		out = append(out, t)
	}
	if s.Implied != (Implied{}) {
		out = append(out, Text{Name: impliedName, Text: strings.Join(s.Implied.listNames(), ",")})
	}
	return out
}

// ParseSettings parses the output of Texts. It returns storage.ErrInvalid for the first malformed
// or unknown setting.
func ParseSettings(texts []Text) (s Settings, err error) {
	for _, t := range texts {
		if t.Name == impliedName {
			s.Implied = parseImplied(t.Text)
			continue
		}
		i := settingIndex(t.Name)
		if i < 0 {
			return s, fmt.Errorf("setting %.40q is not known: %w", t.Name, storage.ErrInvalid)
		}
		var parse error
		switch v := settings[i].at(&s).(type) {
		case **int:
			*v, parse = parseValue(strconv.Atoi(t.Text))
		case **uint64:
			*v, parse = parseValue(strconv.ParseUint(t.Text, 10, 64))
		case **bool:
			*v, parse = parseValue(strconv.ParseBool(t.Text))
		case **string:
			*v = &t.Text
		case **time.Duration:
			*v, parse = parseValue(time.ParseDuration(t.Text))
		case **Acks:
			n, err := strconv.ParseUint(t.Text, 10, 8)
			*v, parse = parseValue(Acks(n), err)
		case **Placement:
			n, err := strconv.ParseUint(t.Text, 10, 8)
			*v, parse = parseValue(Placement(n), err)
		case **tiering.Limit[time.Duration]:
			*v, parse = parseLimit(t, time.ParseDuration)
		case **tiering.Limit[uint64]:
			*v, parse = parseLimit(t, func(s string) (uint64, error) { return strconv.ParseUint(s, 10, 64) })
		}
		if parse != nil {
			return s, fmt.Errorf("setting %s: %.80q: %w", t.Name, t.Text, storage.ErrInvalid)
		}
	}
	return s, nil
}

func parseValue[T any](v T, err error) (*T, error) { return &v, err }

func parseLimit[T ~int64 | ~uint64](t Text, parse func(string) (T, error)) (*tiering.Limit[T], error) {
	if t.Off {
		return &tiering.Limit[T]{}, nil
	}
	v, err := parse(t.Text)
	return parseValue(tiering.Max(v), err)
}
