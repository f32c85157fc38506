package textinput

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"golang.org/x/text/encoding/htmlindex"
)

func encodeAs(t *testing.T, charset, text string) string {
	t.Helper()
	to, err := htmlindex.Get(charset)
	if err == nil {
		text, err = to.NewEncoder().String(text)
	}
	if err != nil {
		t.Fatal(err)
	}
	return text
}

// decodeLines returns the text of a body, and the error of its first invalid line.
func decodeLines(body, charset string) (string, error) {
	d, err := Decode([]byte(body), charset, func(int) error { return nil })
	for line := range strings.Lines(string(d.Text)) {
		err = cmp.Or(err, d.Check([]byte(line)))
	}
	return string(d.Text), err
}

// Most of these texts are valid UTF-8 too, or have a line that is.
func TestShortWordsAreReadInTheirDeclaredCharset(t *testing.T) {
	for charset, texts := range map[string][]string{
		"gbk":          {"系统 ok", "目录 /tmp", "状态=200", "图片", "为什么", "订单成功", "系统状态", "未知状态", "CPU模式"},
		"shift_jis":    {"ﾃｷ", "東京", "茫然\nはい\n"},
		"euc-kr":       {"체크", "책", "오류"},
		"big5":         {"簿", "羅", "系統"},
		"ibm866":       {"так", "тип сок", "радуга\nда\n"},
		"windows-1251": {"Так\nНі\n", `{"q":"Ні"}`, "дії", "Её"},
		"iso-8859-2":   {"MŮŽE\nTĚŽ\n"},
		"windows-1252": {"Spaß“\ncafé\n"},
		"utf-16le":     {"中一 and more text\n", "привет\nмир\n", "上海\n一\n"},
		"utf-16be":     {"中一 and more text\n", "привет\nмир\n", "上海\n一\n"},
	} {
		for _, want := range texts {
			if got, err := decodeLines(encodeAs(t, charset, want), charset); got != want || err != nil {
				t.Errorf("%s: got %q, %v; want %q", charset, got, err, want)
			}
		}
	}
}

func TestUTF8InAnotherCharsetIsRefused(t *testing.T) {
	for _, charset := range []string{
		"gbk", "gb18030", "shift_jis", "euc-jp", "euc-kr", "big5", "ibm866", "windows-1251", "iso-8859-2", "iso-8859-1",
		"utf8mb4", "utf-8-sig", "cp65001",
	} {
		for _, text := range []string{
			`{"a":"你好世界"}`, "订单成功", "오류", "café", "Über", "Привет", "5 €", "25°C", "5 µs", "ok 🙂",
		} {
			if _, err := decodeLines(text, charset); !strings.Contains(fmt.Sprint(err), "declare charset=utf-8") {
				t.Errorf("%q as %s: got %v, want the advice to declare UTF-8", text, charset, err)
			}
		}
	}
}

func TestCutCharacterDoesNotMakeUTF8PassForLatin1(t *testing.T) {
	_, err := decodeLines("café\nMüller\ncaf\xc3\n", "iso-8859-1")
	if !strings.Contains(fmt.Sprint(err), "declare charset=utf-8") {
		t.Errorf("got %v, want the advice to declare UTF-8", err)
	}
}

func TestUTF16InTheOtherByteOrderIsRefused(t *testing.T) {
	for charset, actual := range map[string]string{
		"UTF-16": "UTF-16BE", "utf-16le": "UTF-16BE", "utf-16be": "UTF-16LE",
	} {
		for _, text := range []string{"café\nMüller €\n", "привет\nмир\n"} {
			_, err := decodeLines(encodeAs(t, actual, text), charset)
			if !strings.Contains(fmt.Sprint(err), "looks like "+actual) {
				t.Errorf("%q as %s: got %v, want an error that names %s", text, charset, err, actual)
			}
		}
	}
}
