package source

import (
	"fmt"
	"strings"
	"testing"
)

func TestPropertyErrorsNameTheirCause(t *testing.T) {
	for text, want := range map[string]string{
		"a.b=c\n=====\nd.e=f":     "line 2: the name is missing",
		"a.b=c\nd.e=C:\\users":    `line 2: \u needs four hexadecimal digits`,
		"a.b=c\ngroup.id=caf\xe9": "the value of group.id has an invalid character",
	} {
		if _, err := parseProperties([]byte(text)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got %v, want the text %q", text, err, want)
		}
	}
}
