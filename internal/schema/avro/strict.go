package avro

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// This file has the rules of the specification that decoding can do without, but that other Avro
// libraries enforce.

var validName = regexp.MustCompile(`^[A-Za-z_]\w*$`)

// ListWarnings implements schema.Warner.
func (n *node) ListWarnings() []string {
	c := strictChecker{seen: map[*node]bool{}}
	c.visit(n)
	return c.warnings
}

type strictChecker struct {
	seen     map[*node]bool
	budget   schema.Budget
	warnings []string
}

func (c *strictChecker) warn(format string, args ...any) {
	if len(c.warnings) < schema.MaxWarnings {
		c.warnings = append(c.warnings, "some Avro libraries refuse this schema: "+fmt.Sprintf(format, args...))
	}
}

func (c *strictChecker) checkName(name string) {
	if !validName.MatchString(name) {
		c.warn("the name %.200q must have only letters, digits and _, and cannot start with a digit", name)
	}
}

func (c *strictChecker) visit(n *node) {
	if n == nil || c.seen[n] {
		return
	}
	c.seen[n] = true
	for _, name := range slices.Concat(strings.Split(n.name, "."), n.symbols) {
		c.checkName(name)
	}
	for _, f := range n.fields {
		c.checkName(f.name)
		e := encoder{end: storage.LimitRecord.Max, budget: &c.budget, inDefault: true}
		if f.hasDefault && errors.As(e.write(f.node, f.fallback), new(*schema.Mismatch)) {
			c.warn("the default of %s.%s does not fit its type", n.name, f.name)
		}
		c.visit(f.node)
	}
	c.visit(n.items)
	for _, branch := range n.branches {
		c.visit(branch)
	}
}

// checkUUID accepts 32 hexadecimal digits, with or without hyphens.
func checkUUID(text []byte) error {
	digits := 0
	for _, c := range text {
		if strings.IndexByte("0123456789abcdefABCDEF", c) >= 0 {
			digits++
		} else if c != '-' {
			return errNoUUID
		}
	}
	if digits != 32 {
		return errNoUUID
	}
	return nil
}

var errNoUUID = schema.Mismatchf("want a UUID")

func (t timeType) check(v int64) error {
	if t.layout == timeOfDay && (v < 0 || v >= secondsPerDay*t.perSecond) {
		return schema.Mismatchf("want a time within a day")
	}
	return nil
}

func (t decimalType) check(value []byte, b *schema.Budget) error {
	if 8*len(value)-1 <= 3*t.precision { // a digit holds more than three bits
		return nil
	}
	digits, err := decimalType{}.appendJSON(nil, value, b)
	if err == nil && len(strings.TrimPrefix(string(digits), "-")) > t.precision {
		return schema.Mismatchf("want at most %d digits", t.precision)
	}
	return err
}
