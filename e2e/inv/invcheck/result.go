package main

import (
	"bytes"
	"encoding/json"
	"regexp"
	"strings"
)

// notAnAssertion matches an expired wait, an error that ends in a context's deadline, and the
// panics and flakes that package rapid reports as errors.
var notAnAssertion = regexp.MustCompile(`timed out waiting|deadline exceeded\s*$|\[rapid\] (panic|flaky|only gen)`)

// testResult is the outcome of one run of a test.
type testResult struct {
	passed   bool
	failures []string // the messages of t.Error and t.Fatal, also those of subtests
	output   string
}

// parseResult reads the output of go tool test2json.
func parseResult(test string, events []byte) (result testResult) {
	var output strings.Builder
	for d := json.NewDecoder(bytes.NewReader(events)); ; {
		var e struct{ Action, Test, Output, OutputType string }
		if d.Decode(&e) != nil {
			result.output = output.String()
			return result
		}
		output.WriteString(e.Output)
		switch last := len(result.failures) - 1; {
		case e.Action == "pass" && e.Test == test:
			result.passed = true
		case e.OutputType == "error":
			result.failures = append(result.failures, e.Output)
		case e.OutputType == "error-continue" && last >= 0:
			result.failures[last] += e.Output
		}
	}
}

// assertionFailed reports whether the test itself found a wrong result. A panic or a timeout does
// not count, and neither do the failures after a timeout, which it may have caused.
func (r testResult) assertionFailed() bool {
	return len(r.failures) > 0 && !notAnAssertion.MatchString(r.failures[0])
}

func (r testResult) tail() string { return r.output[max(0, len(r.output)-2000):] }
