<?xml version="1.0" encoding="utf-8"?><testsuites name="pytest tests"><testsuite name="pytest" errors="1" failures="5" skipped="2" tests="15" time="0.913" timestamp="2027-01-09T14:43:33.372218+00:00">
<testcase classname="board.rev2.tests.test_fw" name="test_passes" time="0.001" />
<testcase classname="board.rev2.tests.test_fw" name="test_param[a::b]" time="0.002"><failure message="AssertionError: assert 'a::b' != 'a::b'">E   AssertionError: assert 'a::b' != 'a::b'</failure></testcase>
<testcase classname="board.rev2.tests.test_fw" name="test_fails" time="0.002"><failure message="AssertionError: lost wakeup&#10;assert 1 == 2">E   AssertionError: lost wakeup
    assert 1 == 2</failure></testcase>
<testcase classname="board.rev2.tests.test_fw" name="test_param[x/y.py]" time="0.004" />
<testcase classname="board.rev2.tests.test_fw" name="test_param[\xe9 &lt;&amp;&gt;]" time="0.002" />
<testcase classname="board.rev2.tests.test_fw" name="test_param[1] (call)]" time="0.001" />
<testcase classname="board.rev2.tests.test_fw.TestQueue" name="test_passes" time="0.001"><failure message="assert False">E   assert False</failure></testcase>
<testcase classname="board.rev2.tests.test_fw" name="test_teardown" time="0.002"><error message="failed on teardown with &quot;RuntimeError: teardown&quot;">E   RuntimeError: teardown</error></testcase>
<testcase classname="board.rev2.tests.test_fw" name="test_skipped" time="0.001"><skipped type="pytest.skip" message="no">tests/test_fw.py:13: no</skipped></testcase>
<testcase classname="board.rev2.tests.test_fw" name="test_xfail" time="0.002"><skipped type="pytest.xfail" message="" /></testcase>
<testcase classname="board.rev2.tests.test_fw" name="test_group" time="0.001" />
<testcase classname="board.rev2.tests.test_fw" name="test_subtests" time="0.007"><failure message="assert 1 == 0">E   assert 1 == 0</failure><failure message="contains 1 failed subtest">contains 1 failed subtest</failure></testcase>
<testcase classname="board.rev2.tests.test_fw" name="test_retried" time="0.001" />
<testcase classname="board.rev2.tests.test_fw" name="test_retried" time="0.002" /></testsuite></testsuites>
