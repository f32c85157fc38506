package testcluster

import (
	"fmt"
	"reflect"
	"regexp"
	"strings"

	"github.com/malachilog/malachi/services/broker"
)

// wordStart matches the start of a word inside a field name.
var wordStart = regexp.MustCompile(`([a-z])([A-Z])`)

// formatConfig returns the configuration file that has the same meaning as cfg. It relies on each
// key being the name of its field in snake case; a broker refuses any key that it does not know.
func formatConfig(cfg broker.Config) string { return formatFields("", reflect.ValueOf(cfg)) }

func formatFields(prefix string, fields reflect.Value) (text string) {
	for field, value := range fields.Fields() {
		key := prefix + strings.ToLower(wordStart.ReplaceAllString(field.Name, "${1}_$2"))
		var items []string
		switch {
		case value.IsZero():
			continue
		case value.Kind() == reflect.Struct:
			text += formatFields(key+"_", value)
			continue
		case value.Kind() == reflect.Map:
			for name, item := range value.Seq2() {
				items = append(items, fmt.Sprintf("%v=%v", name, item))
			}
		case value.Kind() == reflect.Slice:
			for _, item := range value.Seq2() {
				items = append(items, fmt.Sprint(item))
			}
		default:
			items = []string{fmt.Sprint(value)}
		}
		text += fmt.Sprintf("%s: %q\n", key, strings.Join(items, ","))
	}
	return text
}
