package keyforms

import "testing"

func TestKeysResembleEachOtherUnlessACommonFieldDiffers(t *testing.T) {
	for _, c := range []struct {
		a, b string
		want bool
	}{
		{`{"id":1}`, `{"id":1,"shop":"a"}`, true},
		{`{"id":1}`, `{"user":1}`, true},
		{`{"id":1}`, `{"id":"1"}`, true},
		{`{"id":1,"shop":"a"}`, `{"id":1,"shop":{"string":"a"}}`, true},
		{`{"id":1,"a":2}`, `{"id":1,"b":3}`, true},
		{`anna`, `{"names":["anna"]}`, true},
		{`{"id":1}`, `{"user":2}`, false},
		{`{"id":1,"shop":"a"}`, `{"id":2,"shop":"a"}`, false},
		{`{"user":{"id":1},"shop":"a"}`, `{"user":{"id":2},"shop":"a"}`, false},
		{`{"id":9007199254740992}`, `{"id":9007199254740993}`, false},
		{`id`, `{"id":1}`, false},
	} {
		a, b := parseSpelling([]byte(c.a)), parseSpelling([]byte(c.b))
		if a.resembles(b) != c.want || b.resembles(a) != c.want {
			t.Errorf("%s and %s: got %t and %t, want %t", c.a, c.b, a.resembles(b), b.resembles(a), c.want)
		}
	}
}
