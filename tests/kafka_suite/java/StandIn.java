import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.stream.IntStream;
import javassist.util.proxy.Proxy;
import javassist.util.proxy.ProxyFactory;
import org.objenesis.ObjenesisHelper;

/**
 * Lets a delegate stand in for an object inside Kafka's broker. The delegate declares the methods that it can answer
 * from Odradek's responses. Every other method fails the test.
 */
public class StandIn {
    /** Fails a test that has caught the error, or that has caused it in another thread. */
    static volatile BrokerInternalsError lastError;

    /** An Error, because Kafka's polling helpers would retry an exception until their timeout. */
    static class BrokerInternalsError extends Error {
        BrokerInternalsError(String member) {
            super(member);
            lastError = this;
        }
    }

    static <T> T of(Class<T> type, Object delegate) {
        ProxyFactory factory = new ProxyFactory();
        if (type.isInterface()) factory.setInterfaces(new Class<?>[] {type});
        else factory.setSuperclass(type);
        factory.setFilter(method -> method.getDeclaringClass() != Object.class && !method.getName().contains("$default$"));
        Object proxy = ObjenesisHelper.newInstance(factory.createClass());
        ((Proxy) proxy).setHandler((self, method, original, arguments) -> invoke(type, delegate, method.getName(), arguments, method.getReturnType()));
        return type.cast(proxy);
    }

    /** Calls the delegate's method. A result that does not have the expected type is itself a delegate. */
    public static Object invoke(Class<?> type, Object delegate, String name, Object[] arguments, Class<?> resultType) throws Throwable {
        for (Method method : delegate.getClass().getDeclaredMethods()) {
            if (!method.getName().equals(name) || !accepts(method.getParameterTypes(), arguments)) continue;
            try {
                Object result = method.invoke(delegate, arguments);
                return result == null || resultType.isPrimitive() || resultType.isInstance(result) ? result : of(resultType, result);
            } catch (InvocationTargetException error) {
                throw error.getCause();
            }
        }
        throw new BrokerInternalsError(type.getSimpleName() + "." + name);
    }

    private static boolean accepts(Class<?>[] types, Object[] arguments) {
        return types.length == arguments.length && IntStream.range(0, types.length)
            .allMatch(index -> types[index].isPrimitive() || arguments[index] == null || types[index].isInstance(arguments[index]));
    }
}
